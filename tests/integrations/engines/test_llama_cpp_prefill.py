"""Kiosks with each family's architecture, against llama.cpp with its own tower. `make test-kiosk` runs these tests."""

import json
import random
import secrets
from concurrent.futures import Future
from contextlib import closing
from itertools import zip_longest
from types import SimpleNamespace

import numpy as np
import pytest
from edgecache import InvalidValue, Refused, SyncClient, cache_info, cached
from edgecache.protocol.keys import digest_of

from tests.kiosks import by_digest, by_url, load_llama, to_data_url, turn
from tests.small_vlm import draw_png
from tests.system.nodes import Nodes

pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")
import llama_cpp
from edgecache.encoder.load import load
from edgecache.integrations.engines import llama_cpp_prefill
from edgecache.integrations.engines.shared_states import SharedStates
from edgecache.protocol.noted_arrays import get_note
from llama_cpp.llama_chat_format import MTMDChatHandler

from tests.gguf_models import PARTS_TEMPLATE, save_language_model, save_model

pytestmark = pytest.mark.usefixtures("states")

FAMILIES = ["qwen2vl", "qwen3vl", "qwen35", "gemma3", "lfm2", "internvl"]
NUMBERED = ["minicpm", "hunyuan"]
VASE, MASK, TILED = draw_png(160, 96), draw_png(160, 96, seed=1), draw_png(512, 288, seed=2)
UPLOAD = draw_png(96, 128, seed=3)
CATALOG = VASE, MASK, TILED
SYSTEM = {"role": "system", "content": "You guide the visitors of a museum. Answer each question in a single sentence."}
LETTERS = slice(ord("a"), ord("z") + 1)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A node that holds each family's exact tokens. They are computed here, which spares a worker for each."""
    folder = tmp_path_factory.mktemp("site")
    nodes = Nodes(folder, is_forked=True)
    try:
        with SyncClient(nodes.start("--no-encoder", "--no-mdns", "--disk", "256MiB").url) as client:
            for family in *FAMILIES, *NUMBERED:
                files = [*CATALOG, UPLOAD]
                for file, tokens in zip(files, load(save_model(folder, family)).encode_batch(files), strict=True):
                    client.put(digest_of(file), tokens, encoder=family, version="1", note=get_note(tokens), exact=True)
            yield SimpleNamespace(client=client, folder=folder)
    finally:
        nodes.kill_all()


def open_kiosk(site, family, path=None, encoder=None, share_states=False, **options):
    llama = load_llama(path or site.folder / f"{family}.gguf", **{"n_ctx": 2048, "flash_attn": True, **options})
    return cached(llama, encoder=encoder or family, client=site.client, share_states=share_states)


def user(*parts):
    return {"role": "user", "content": list(parts)}


def spell(chat, catalog=CATALOG):
    """Return OpenAI's form of a chat whose parts are words or files."""

    def spell_part(part):
        if isinstance(part, str):
            return part
        return by_digest(part) if part in catalog else by_url(to_data_url(part))

    return [
        each if isinstance(each["content"], str) else turn(each["role"], *map(spell_part, each["content"]))
        for each in chat
    ]


def in_letters(seen):
    """Return the options for a greedy answer of letters, whose logits are added to `seen`."""

    def keep_letters(_, logits):
        seen.append(logits.copy())
        allowed = np.full_like(logits, -np.inf)
        allowed[LETTERS] = logits[LETTERS]
        return allowed

    return {"temperature": 0, "max_tokens": 6, "logits_processor": [keep_letters]}


def ask(llama, messages, **options):
    seen = []
    message = llama.create_chat_completion(messages, **in_letters(seen) | options)["choices"][0]["message"]
    return message, np.array(seen)


def ask_llama_cpp(site, family, chat, **options):
    handler = MTMDChatHandler(str(site.folder / f"{family}-mmproj.gguf"), verbose=False)
    if family == "internvl":  # llama-server joins the parts for such a template, but this handler does not.
        handler._get_chat_template = lambda _: PARTS_TEMPLATE
    options = {"n_ctx": 2048, "flash_attn": True, "chat_handler": handler, **options}
    with closing(load_llama(site.folder / f"{family}.gguf", **options)) as llama:
        return ask(llama, spell(chat, ()))


def check_logits(ours, theirs):
    assert np.linalg.norm(ours - theirs) < 0.005 * np.linalg.norm(theirs)


def check_answer(site, family, kiosk, chat, **options):
    message, logits = ask(kiosk, spell(chat))
    expected_message, expected_logits = ask_llama_cpp(site, family, chat, **options)
    assert message == expected_message
    check_logits(logits, expected_logits)
    return message


@pytest.mark.parametrize("family", FAMILIES + NUMBERED)
@pytest.mark.parametrize("file", [VASE, TILED], ids=["small", "tiled"])
def test_first_answer_has_the_very_logits_of_llama_cpp(site, family, file):
    chat = [SYSTEM, user(file, "What is this?")]
    _, logits = ask(open_kiosk(site, family, n_batch=100), spell(chat))
    assert np.array_equal(logits, ask_llama_cpp(site, family, chat, n_batch=100)[1])
    assert not np.allclose(logits, ask_llama_cpp(site, family, [SYSTEM, user(MASK, "What is this?")])[1], atol=0.02)


@pytest.mark.parametrize(
    ("family", "options"), [*((family, {}) for family in FAMILIES), ("gemma3", {"swa_full": False, "n_ubatch": 32})]
)
def test_chats_in_any_order_have_the_answers_of_llama_cpp(site, family, options):
    answer = {"role": "assistant", "content": " It is a vase of the fourth century, which was found in a well. " * 5}
    chats = [
        [SYSTEM, user(VASE, "What is this?")],
        [SYSTEM, user(VASE, "What is this for?")],
        [SYSTEM, user(VASE)],
        [SYSTEM, user(MASK, "What is this?")],
        [SYSTEM, user(UPLOAD, "What is this?")],
        [SYSTEM, {"role": "user", "content": "Hello"}],
        [user(VASE, "or", MASK, VASE)],
        [user(VASE, "or", UPLOAD, "?")],
        [user("Look:", VASE)],
        [SYSTEM, user(VASE, "What is this?"), answer, user("Why?")],
        [SYSTEM, user(VASE, "What is this?"), answer, user(MASK, "And this?")],
    ]
    expected = [ask_llama_cpp(site, family, chat) for chat in chats]
    kiosk = open_kiosk(site, family, **options)
    for index in random.Random(0).choices(range(len(chats)), k=80):
        message, logits = ask(kiosk, spell(chats[index]))
        assert message == expected[index][0]
        check_logits(logits, expected[index][1])


@pytest.mark.parametrize("family", FAMILIES)
def test_photograph_is_evaluated_once(site, family, batches):
    def count_tokens(*turns):
        batches.clear()
        message, _ = ask(kiosk, spell([SYSTEM, *turns]), max_tokens=1)
        return message, sum(batches)

    ending = len("$$\n$assistant\n$\n\n$\n\n")
    kiosk = open_kiosk(site, family)
    assert count_tokens(user(VASE, "What?"))[1] > len(SYSTEM["content"])
    assert count_tokens(user(VASE, "Why?"))[1] <= len("Why?") + ending
    kiosk = open_kiosk(site, family)
    assert count_tokens(user(VASE, "Who?"))[1] <= len("Who?") + ending
    answer, _ = count_tokens(user(UPLOAD, "Me?"))
    assert count_tokens(user(UPLOAD, "Me?"), answer, user("Oh?"))[1] <= len("Me?a$user\nOh?") + 2 * ending


@pytest.mark.parametrize("start", [[UPLOAD], []], ids=["image", "text"])
def test_follow_ups_of_a_recurrent_model_do_not_grow_with_the_chat(site, batches, start):
    kiosk = open_kiosk(site, "qwen35")
    chat = [SYSTEM, user(*start, "What?")]
    counts = []
    for _ in range(5):
        expected_message, expected_logits = ask_llama_cpp(site, "qwen35", chat)
        batches.clear()
        message, logits = ask(kiosk, spell(chat))
        counts.append(sum(batches))
        assert message == expected_message
        check_logits(logits, expected_logits)
        chat += [message, user("Why?")]
    assert counts[2] == counts[3] == counts[4] < counts[1]


@pytest.mark.parametrize("family", ["qwen3vl", "qwen35", "gemma3", "lfm2"])
def test_interleaved_streams_keep_their_images(site, family):
    kiosk = open_kiosk(site, family)
    chats = [[SYSTEM, user(VASE, "What?")], [SYSTEM, user(UPLOAD, MASK)], [SYSTEM, user("Hello")], [user(VASE, "Why?")]]
    seen = [[] for _ in chats]
    streams = [
        kiosk.create_chat_completion(spell(chat), stream=True, **in_letters(logits))
        for chat, logits in zip(chats, seen, strict=True)
    ]
    list(zip_longest(*streams))
    for chat, logits in zip(chats, seen, strict=True):
        check_logits(np.array(logits), ask_llama_cpp(site, family, chat)[1])


@pytest.mark.parametrize("family", ["qwen3vl", "qwen35", "gemma3", "lfm2"])
@pytest.mark.parametrize("finished_batches", [1, 2, 3])
def test_interrupted_prefill_leaves_nothing_behind(site, family, finished_batches, monkeypatch):
    kiosk = open_kiosk(site, family, n_batch=32)
    chat = [user(VASE, MASK, "What?")]
    decode = llama_cpp.llama_decode
    statuses = []

    def interrupt(context, batch):
        statuses.append(decode(context, batch))
        if len(statuses) == finished_batches:
            raise KeyboardInterrupt
        return statuses[-1]

    monkeypatch.setattr(llama_cpp, "llama_decode", interrupt)
    monkeypatch.setattr(llama_cpp.llama_cpp, "llama_decode", interrupt)
    with pytest.raises(KeyboardInterrupt):
        ask(kiosk, spell(chat))
    check_answer(site, family, kiosk, chat)


def test_equal_values_in_another_shape_are_another_image(site):
    features = site.client.get(digest_of(VASE), encoder="qwen3vl")
    turned = features.note | {"positions": features.note["positions"][:, [0, 2, 1, 3]]}
    site.client.put(digest_of(MASK), features.array, encoder="turned", version="1", note=turned, exact=True)
    site.client.put(digest_of(VASE), features.array, encoder="turned", version="1", note=features.note, exact=True)
    kiosk = open_kiosk(site, "qwen3vl", encoder="turned")
    first, second = (ask(kiosk, spell([user(file, "What?")]))[1] for file in (VASE, MASK))
    assert not np.allclose(first[0], second[0], atol=0.001)


@pytest.mark.parametrize("family", NUMBERED)
def test_second_image_is_refused_if_the_model_numbers_them(site, family):
    kiosk = open_kiosk(site, family)
    chat = [user(VASE, "What?")]
    chat.append(check_answer(site, family, kiosk, chat))
    check_answer(site, family, kiosk, [*chat, user("Why?")])
    with pytest.raises(InvalidValue, match="numbers the images"):
        kiosk.create_chat_completion(spell([*chat, user(MASK)]), stream=True)


def test_tokens_of_another_model_are_refused(site, tmp_path):
    other = save_language_model(tmp_path / "other.gguf", "qwen3vl", seed=1)
    with pytest.raises(InvalidValue, match="another language model"):
        ask(open_kiosk(site, "qwen3vl", other), spell([user(VASE)]))
    # These random models have the same width and first norm, but other streams or positions.
    for family, encoder in (
        ("qwen3vl", "qwen2vl"),
        ("qwen2vl", "qwen3vl"),
        ("qwen2vl", "minicpm"),
        ("minicpm", "qwen2vl"),
    ):
        with pytest.raises(InvalidValue, match="does not fit"):
            ask(open_kiosk(site, family, encoder=encoder), spell([user(VASE)]))


@pytest.mark.parametrize(
    "change",
    [
        {"layout": "{"},
        {"layout": json.dumps({"pieces": []})},
        {"layout": json.dumps({"pieces": [{"tokens": 60, "positions": 61}]})},
        {"layout": json.dumps({"pieces": [{"tokens": 60, "positions": 10, "is_new": True}]})},
        {"layout": json.dumps({"pieces": [-1, {"tokens": 60, "positions": 10}]})},
        {"layout": json.dumps({"pieces": [10**6, {"tokens": 60, "positions": 10}]})},
        {"positions": np.zeros((2, 4, 59), np.int32)},
        {"positions": np.zeros((2, 4, 60), np.int8)},
        {"positions": "none"},
    ],
)
def test_layout_that_does_not_fit_is_refused(site, change):
    features = site.client.get(digest_of(VASE), encoder="qwen2vl")
    assert features.shape[0] == 60
    site.client.put(digest_of(VASE), features.array, encoder="changed", version="1", note=features.note | change)
    with pytest.raises(InvalidValue, match="does not fit"):
        ask(open_kiosk(site, "qwen2vl", encoder="changed"), spell([user(VASE)]))


@pytest.mark.parametrize("option", ["n_batch", "n_ubatch"])
def test_batch_must_hold_an_image_whose_tokens_see_each_other(site, option):
    with pytest.raises(InvalidValue, match="n_batch=16 and n_ubatch=16"):
        open_kiosk(site, "gemma3", **{option: 15}).create_chat_completion(spell([user(VASE)]), stream=True)
    check_answer(site, "gemma3", open_kiosk(site, "gemma3", **{option: 16}), [user(VASE)])


def test_context_counts_tokens_and_not_positions(site):
    kiosk = open_kiosk(site, "qwen3vl", n_ctx=256)
    with pytest.raises(InvalidValue, match=r"at least 576 tokens.*max_tokens=N"):
        ask(kiosk, spell([user(TILED)]))
    for max_tokens in None, 200:
        message, _ = ask(kiosk, spell([user(VASE)]), max_tokens=max_tokens)
        assert len(message["content"]) == 256 - 60 - len("$user\n$$$\n$assistant\n")


@pytest.mark.parametrize("family", ["lfm2", "gemma3"])
def test_librarys_cache_is_refused_if_the_model_cannot_go_back(site, family):
    kiosk = open_kiosk(site, family)
    kiosk.set_cache(llama_cpp.LlamaRAMCache())
    with pytest.raises(InvalidValue, match="set_cache"):
        ask(kiosk, spell([user(VASE)]))


def test_draft_model_is_refused_if_the_model_is_recurrent(site):
    kiosk = open_kiosk(site, "lfm2", draft_model=lambda ids: ids[:2])
    with pytest.raises(InvalidValue, match="draft_model"):
        ask(kiosk, spell([user(VASE)]))


def test_low_detail_warns_once_and_changes_nothing(site, caplog):
    kiosk = open_kiosk(site, "lfm2")
    for _ in range(2):
        _, logits = ask(kiosk, [turn("user", by_digest(VASE, "low"))])
    check_logits(logits, ask_llama_cpp(site, "lfm2", [user(VASE)])[1])
    assert (caplog.text.count("max_tokens=N"), list(cache_info(kiosk).bypasses.values())) == (1, [2])


@pytest.fixture
def system():
    """A system prompt whose states no other test has shared."""
    return {"role": "system", "content": secrets.token_hex(8)}


@pytest.fixture
def patient(monkeypatch):
    """Lets each fetch finish before the prefill, which takes these models only milliseconds."""
    monkeypatch.setattr(llama_cpp_prefill, "HEAD_START_S", 60)


def count_states(llama):
    info = cache_info(llama)
    return info.own_states, info.shared_states, info.prefills


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("flash_attn", [False, True])
def test_kiosk_continues_from_the_servers_state_and_keeps_it(site, family, flash_attn, system, states, batches):
    chat = [system, user(TILED, "What?")]
    server = open_kiosk(site, family, share_states=True, n_ctx=1024, n_threads=2, flash_attn=flash_attn)
    ask(server, spell([system, user(TILED)]), max_tokens=1)
    assert (count_states(server), states.exists()) == ((0, 0, 1), False)
    for counts in (0, 1, 0), (1, 0, 0):
        kiosk = open_kiosk(site, family, flash_attn=flash_attn)
        batches.clear()
        ask(kiosk, spell(chat), max_tokens=1)
        assert (count_states(kiosk), sum(batches) < 40) == (counts, True)
        check_answer(site, family, kiosk, chat, flash_attn=flash_attn)


def test_only_a_program_that_asks_for_it_shares_and_only_digests_that_start_a_chat(site, system):
    before = site.client.stats()["states"]["items"]
    ask(open_kiosk(site, "lfm2"), spell([system, user(VASE, "What?")]))
    server = open_kiosk(site, "lfm2", share_states=True)
    for chat in [user(UPLOAD)], [user("My name is Ada.", VASE)], [user("Hello")]:
        ask(server, spell([system, *chat]))
    assert site.client.stats()["states"]["items"] == before
    with pytest.raises(InvalidValue, match="share_states"):
        cached(lambda image: image, share_states=True)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize(
    "change",
    ["photograph", "system", "weights", {"flash_attn": False}, {"rope_freq_base": 500.0}, {"type_k": 0}],
    ids=str,
)
def test_state_of_anything_else_is_a_miss(site, system, tmp_path, change):
    ask(open_kiosk(site, "qwen3vl", share_states=True), spell([system, user(VASE)]))
    path = tmp_path / "copy.gguf"
    data = bytearray((site.folder / "qwen3vl.gguf").read_bytes())
    if change == "weights":
        data[-100] ^= 1
    path.write_bytes(data)
    kiosk = open_kiosk(site, "qwen3vl", path, **(change if isinstance(change, dict) else {}))
    start = [] if change == "system" else [system]
    ask(kiosk, spell([*start, user(MASK if change == "photograph" else VASE, "What?")]))
    assert count_states(kiosk) == (0, 0, 1)


def test_removed_photograph_has_no_answer_despite_its_state(site, system):
    features = site.client.get(digest_of(VASE), encoder="lfm2")
    file = draw_png(8, 8, seed=9)
    site.client.put(digest_of(file), features.array, encoder="lfm2", version="1", note=features.note)
    chat = [system, turn("user", by_digest(file))]
    ask(open_kiosk(site, "lfm2", share_states=True), chat)
    assert site.client.forget(digest_of(file))
    with pytest.raises(Refused, match="no node holds"):
        ask(open_kiosk(site, "lfm2"), chat)


@pytest.mark.parametrize("family", ["qwen3vl", "qwen35", "gemma3"])
@pytest.mark.parametrize("finished_batches", [0, 1, None])
@pytest.mark.parametrize("is_found", [True, False])
def test_fetch_may_end_at_any_point_of_the_prefill(
    site, family, system, finished_batches, is_found, monkeypatch, capfd
):
    ask(open_kiosk(site, family, share_states=True), spell([system, user(TILED)]))
    fetch, arrived, started = Future(), [], []
    start_fetch, decode = SharedStates.start_fetch, llama_cpp.llama_decode

    def start_slow_fetch(states, key):
        arrived.append(start_fetch(states, key).result())
        return fetch

    def decode_while_fetching(context, batch):
        if len(started) == finished_batches:
            fetch.set_result(arrived[0] if is_found else None)
        started.append(batch.n_tokens)
        return decode(context, batch)

    monkeypatch.setattr(llama_cpp_prefill, "HEAD_START_S", 0)
    monkeypatch.setattr(SharedStates, "start_fetch", start_slow_fetch)
    for module in llama_cpp, llama_cpp.llama_cpp:
        monkeypatch.setattr(module, "llama_decode", decode_while_fetching)
    kiosk, chat = open_kiosk(site, family), [system, user(TILED, "What?")]
    capfd.readouterr()
    ask(kiosk, spell(chat))
    assert capfd.readouterr().err == ""
    assert count_states(kiosk) == ((0, 1, 0) if is_found and finished_batches is not None else (0, 0, 1))
    assert fetch.cancelled() == (finished_batches is None)
    check_answer(site, family, kiosk, chat)
