"""examples/museum_server.py on a keyed kiosk, through OpenAI's client. `make test-kiosk` runs these tests."""

import http.client
import json
import os
import secrets
import select
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgecache import SyncClient

from tests.kiosks import ENCODER, WIDE, by_digest, by_url, save_gguf, to_data_url, turn
from tests.small_vlm import draw_png, save_vlm
from tests.system.nodes import Nodes, edgecache, until

pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")
import openai

SCRIPT = Path(__file__).parents[3] / "examples" / "museum_server.py"
PRIVATE = draw_png(300, 120, seed=1)
UPLOAD = by_url(to_data_url(draw_png(90, 100, seed=2)))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    model = save_gguf(folder / "model.gguf", *save_vlm(folder / "vlm"))
    key, namespace = str(folder / "cluster.key"), folder / "catalog.secret"
    assert edgecache("key", "new", key, url="http://127.0.0.1:1").returncode == 0
    namespace.touch(0o600)
    namespace.write_text(secrets.token_hex())
    environment = {"XDG_CACHE_HOME": str(folder / "cache")}
    nodes = Nodes(folder)
    try:
        flags = "--no-mdns", "--cluster-key", key
        server = nodes.start(*flags, "--encoder", f"hf:{folder}/vlm", environment=environment)
        kiosk = nodes.start(*flags, "--no-encoder", "--seed", server.peer)
        kiosk.until_members(2)
        with SyncClient(server.url, cluster_key=key) as client:
            client.encode_many([WIDE, PRIVATE])
        with SyncClient(server.url, cluster_key=key, namespace=namespace.read_text()) as client:
            client.encode(WIDE)
        command = [sys.executable, SCRIPT, ENCODER, "--model", model, "--n_threads_batch", "1", "--host", "127.0.0.1"]
        environment = os.environ | environment | {"EDGECACHE_URL": kiosk.url}
        yield SimpleNamespace(command=command, environment=environment, key=key, namespace=namespace, url=kiosk.url)
    finally:
        nodes.kill_all()


@contextmanager
def serve(site, **environment):
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]

    def is_listening():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    environment = site.environment | {"API_KEY": "secret", "PORT": str(port)} | environment
    with subprocess.Popen(site.command, env=environment) as process:
        try:
            until(is_listening, "the server")
            with openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="secret", max_retries=0) as client:
                yield client
        finally:
            process.kill()


@pytest.fixture(scope="module")
def client(site):
    with serve(site, EDGECACHE_CLUSTER_KEY=site.key) as client:
        yield client


def ask(client, image, stream=False):
    options = {"temperature": 0, "stream": stream, "extra_body": {"grammar": "root ::= [a-z]{60}"}}
    response = client.chat.completions.create(model="guide", messages=[turn("user", image)], **options)
    if stream:
        return "".join(chunk.choices[0].delta.content or "" for chunk in response)
    return response.choices[0].message.content


def test_concurrent_visitors_get_whole_answers_about_their_own_images(client):
    images = [by_digest(WIDE), by_digest(PRIVATE), by_digest(WIDE, "low"), UPLOAD]
    expected = [ask(client, image) for image in images]
    assert {len(answer) for answer in expected} == {60}
    assert len(set(expected)) > 1
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda image: ask(client, image, stream=True), images * 2)) == expected * 2


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("image", "status", "cause"),
    [
        (by_digest(b"unknown"), 404, "no node holds features of sha256:"),
        (by_url("file:///photo.jpg"), 400, "never opened"),
        (by_url("name:door"), 400, "all 64 digits"),
        (by_url(to_data_url(WIDE[:100])), 422, "PNG|image"),
        ("long " * 1000, 400, "n_ctx"),
    ],
    ids=["unknown", "file", "name", "damaged", "long"],
)
def test_refusal_has_its_status_and_cause(client, image, status, cause, stream):
    with pytest.raises(openai.APIStatusError, match=cause) as raised:
        ask(client, image, stream)
    assert raised.value.status_code == status


def test_both_names_of_the_length_limit_apply(client):
    options = {"model": "guide", "messages": [turn("user", "Hi")], "extra_body": {"grammar": "root ::= [a-z]{60}"}}
    for name in "max_tokens", "max_completion_tokens":
        assert client.chat.completions.create(**options, **{name: 3}).usage.completion_tokens == 3


def test_option_that_the_model_lacks_is_refused_with_its_cause(client):
    with pytest.raises(openai.BadRequestError, match="logits_all"):
        client.chat.completions.create(model="guide", messages=[turn("user", "Hi")], logprobs=True, top_logprobs=1)


def test_caller_needs_the_api_key(client):
    with pytest.raises(openai.AuthenticationError, match="API_KEY"):
        ask(client.with_options(api_key="wrong"), by_digest(b"unknown"))


@pytest.mark.parametrize("variables", [{}, {"API_KEY": ""}], ids=["unset", "empty"])
def test_server_does_not_start_without_an_api_key(site, variables):
    result = subprocess.run(site.command, env=site.environment | variables, capture_output=True, text=True, timeout=60)
    assert (result.returncode, "Set API_KEY" in result.stderr) == (1, True)


def test_namespace_and_read_only_token_confine_a_kiosk_to_its_catalog(site, client):
    token = edgecache("key", "token", "--read-only", site.key, url=site.url).stdout.strip()
    with serve(site, EDGECACHE_TOKEN=token, EDGECACHE_NAMESPACE=str(site.namespace)) as public:
        assert ask(public, by_digest(WIDE)) == ask(client, by_digest(WIDE))
        with pytest.raises(openai.NotFoundError):
            ask(public, by_digest(PRIVATE))
        with pytest.raises(openai.PermissionDeniedError):
            ask(public, UPLOAD)


HELLO = {"role": "user", "content": "Hi"}
LETTERS = {"grammar": "root ::= [a-z]{8}"}


def start_post(client, length, key="secret"):
    connection = http.client.HTTPConnection(client.base_url.host, client.base_url.port, timeout=30)
    connection.request(
        "POST", "/v1/chat/completions", None, {"Authorization": f"Bearer {key}", "Content-Length": length}
    )
    return connection


def post(client, body):
    with closing(start_post(client, len(body))) as connection:
        connection.send(body)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_conversation_continues_from_the_answers_that_the_client_returns(client):
    tools = [{"type": "function", "function": {"name": "ring_bell"}}]
    messages = [{"role": "developer", "content": [{"type": "text", "text": "Be brief."}]}]
    messages.append(turn("user", by_digest(WIDE, "original"), "What?"))
    chat = partial(client.chat.completions.create, model="guide", messages=messages, temperature=None, stop=None)
    messages += [chat(extra_body=LETTERS, presence_penalty=None).choices[0].message.model_dump(), HELLO]
    calling = chat(tools=tools, tool_choice=tools[0], max_tokens=30).choices[0].message
    messages += [calling.model_dump(), {"role": "tool", "tool_call_id": calling.tool_calls[0].id, "content": "Rung."}]
    schema = {"name": "mood", "schema": {"enum": ["calm"]}}
    response = chat(response_format={"type": "json_schema", "json_schema": schema})
    assert json.loads(response.choices[0].message.content) == "calm"


@pytest.mark.parametrize("length", [5000, 20_000_000])
def test_overflow_has_the_code_of_openai(client, length):
    with pytest.raises(openai.BadRequestError) as raised:
        ask(client, "a" * length)
    assert raised.value.code == "context_length_exceeded"


@pytest.mark.parametrize(
    ("body", "status", "cause"),
    [
        (b"[]", 400, "JSON object"),
        (b"{", 400, "Expecting"),
        (b"[" * 50_000, 400, "nested too deeply"),
        (b"[" + b"[]," * 1_000_000 + b"[]]", 413, "values"),
        (b'{"temperature": NaN}', 400, "not valid JSON"),
        (json.dumps({"messages": [HELLO], "temperature": UPLOAD}).encode(), 400, "temperature"),
        (json.dumps({"messages": [HELLO], "stop": "a" * 2_000_000}).encode(), 413, "options"),
        (json.dumps({"messages": [HELLO], "n": 2}).encode(), 400, "one answer"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_malformed_request_gets_its_cause_and_no_echo(client, body, status, cause):
    actual, text = post(client, body)
    assert (actual, cause in text, len(text) < 300) == (status, True, True)


def test_body_is_refused_by_its_headers(client):
    with closing(start_post(client, 1 << 30, "wrong")) as connection:
        assert connection.getresponse().status == 401
    with closing(start_post(client, 1 << 30)) as connection:
        connection.send(b"{")
        assert connection.getresponse().status == 413


@pytest.mark.parametrize(("count", "sent"), [(32, 1), (2, (32 << 20) - 1)], ids=["chats", "bytes"])
def test_requests_in_flight_are_bounded_until_their_callers_leave(client, count, sent):
    hello = json.dumps({"messages": [HELLO], **LETTERS}).encode()
    with ExitStack() as stack:
        waiting = [stack.enter_context(closing(start_post(client, 32 << 20))) for _ in range(count)]
        for connection in waiting:
            connection.send(bytes(sent))

        def is_one_refused():
            """If a chat overtakes the last bytes of a waiting request, that request is the one that does not fit."""
            answered = [each for each in waiting if select.select([each.sock], [], [], 0)[0]]
            return (answered[0].getresponse().status if answered else post(client, hello)[0]) == 429

        until(is_one_refused, "a refusal")
    until(lambda: post(client, hello)[0] == 200, "an answer")


def test_error_after_the_first_words_reaches_the_client(client):
    options = {"stream": True, "extra_body": {"grammar": 'root ::= "a"', "min_tokens": 5}}
    with pytest.raises(openai.APIError, match="no token can continue"):
        list(client.chat.completions.create(model="guide", messages=[HELLO], **options))


def test_waiting_stream_keeps_its_image_and_follows_one_that_was_abandoned(site, client):
    photograph = draw_png(100, 100, seed=3)
    chat = partial(client.chat.completions.create, model="guide", stream=True)
    with SyncClient(site.url, cluster_key=site.key) as owner:
        features = owner.encode(photograph)
        first = chat(messages=[HELLO], extra_body={"grammar": "root ::= [a-z]{1900}"})
        second = chat(messages=[turn("user", by_digest(photograph))], extra_body=LETTERS)
        assert owner.forget(features.key.digest)
    first.close()
    assert len("".join(chunk.choices[0].delta.content or "" for chunk in second)) == 8


def test_routes_that_bypass_the_checks_are_absent(client):
    assert client.models.list().data
    with pytest.raises(openai.NotFoundError):
        client.completions.create(model="guide", prompt="Hi")


def test_streamed_tool_call_is_joined_by_the_client(client):
    parameters = {"type": "object", "properties": {"room": {"const": 3}}, "required": ["room"]}
    tools = [{"type": "function", "function": {"name": "ring_bell", "parameters": parameters}}]
    with client.chat.completions.stream(model="guide", messages=[HELLO], tools=tools, tool_choice="required") as stream:
        (call,) = stream.get_final_completion().choices[0].message.tool_calls
    assert (call.function.name, call.id.count("ring_bell")) == ("ring_bell", 1)
    assert json.loads(call.function.arguments) == {"room": 3}
