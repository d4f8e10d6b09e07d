"""examples/museum_server.py on a keyed kiosk, through OpenAI's client. `make test-kiosk` runs these tests."""

import os
import secrets
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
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
    with pytest.raises(openai.AuthenticationError):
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
