"""Tests with a real node that a cached function's results belong to their images."""

import io
import os
from pathlib import Path

import edgecache
import numpy as np
import pytest
from edgecache.cli.main import main
from edgecache.client.call_keys.legacy_keys import hash_legacy_call
from edgecache.client.call_keys.torch_mode import TorchMode
from edgecache.client.read_through.write_behind import WriteBehind
from edgecache.protocol.keys import digest_of
from PIL import Image

from tests.client.shared_node import url as url
from tests.spies import watch

from .helpers import cache as cache
from .helpers import photos as photos


def define(cache, result=lambda: np.random.default_rng().random(8, np.float32), **options):
    def model(first, *args, **kwargs):
        return [result() for _ in first] if options.get("batched") else result()

    return edgecache.cached(model, **{"name": os.urandom(8).hex(), "version": "1", "client": cache, **options})


def digest(path):
    return digest_of(Path(path).read_bytes())


def with_image(path, use):
    with Image.open(path) as image:
        return use(image)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "function:"])
@pytest.mark.parametrize("version", [None, "1"])
@pytest.mark.parametrize("is_batched", [False, True])
def test_result_of_one_image_is_an_ordinary_feature(cache, photos, prefix, version, is_batched):
    embed = define(cache, batched=is_batched)
    results = embed(photos) if is_batched else [embed(path) for path in photos]
    embed(photos if is_batched else photos[0], option=1)
    names = {"encoder": prefix + embed.name, "version": version}
    assert np.array_equal(cache.get(digest(photos[0]), **names).array, [results[0]])
    assert len(cache.get_many([*map(digest, photos)], **names)) == 2
    assert cache.has(digest(photos[1]), **names)
    assert digest(photos[1]).hex() in [
        match.digest.removeprefix("sha256:") for match in cache.similar(digest(photos[0]), **names)
    ]


def test_encode_function_of_the_same_name_keeps_its_own_features(cache, photos):
    embed = define(cache)
    embed(photos[0]), cache.stats()
    assert cache.encode(
        photos[0], encode=lambda _: np.ones((2, 3), np.float32), encoder=embed.name, version="1"
    ).shape == (2, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "call"),
    [
        ({}, lambda embed, path, _: embed(path)),
        ({}, lambda embed, path, _: embed(io.BytesIO(Path(path).read_bytes()), prompt="?")),
        ({}, lambda embed, path, other: embed(other, [path])),
        ({}, lambda embed, path, _: with_image(path, embed)),
        ({}, lambda embed, path, _: with_image(path, lambda image: embed(np.asarray(image.convert("RGB"))))),
        ({"batched": True}, lambda embed, path, other: embed([other, path], 2)[1]),
        ({"key": lambda path: Path(path).stem}, lambda embed, path, _: embed(path)),
    ],
    ids=["path", "options", "two images", "opened", "decoded", "batch", "key"],
)
def test_rm_erases_every_result_of_an_image(cache, url, photos, options, call):
    embed, (path, other) = define(cache, **options), photos
    before, kept = call(embed, path, other), call(embed, other, other)
    cache.stats()
    assert np.array_equal(call(embed, path, other), before)
    assert main(["rm", path, "--url", url]) == 0
    after = call(embed, path, other)
    cache.stats()
    assert not np.array_equal(after, before)
    assert np.array_equal([call(embed, path, other), call(embed, other, other)], [after, kept])


@pytest.mark.parametrize("command", ["forget", "clear", "invalidate"])
def test_commands_cover_all_results_of_a_function(cache, photos, command):
    embed = define(cache, version=64 * "1")
    name = f"function:{embed.name}"
    for is_deleted in (False, True):
        before = embed(photos[0]), embed(photos[0], 1)
        if not is_deleted:
            cache.invalidate(name, embed.version)
        elif command == "forget":
            cache.forget(digest(photos[0]), encoder=name)
        else:
            cache.clear(name) if command == "clear" else cache.invalidate(name, "2")
        assert [
            np.array_equal(*pair) for pair in zip(before, (embed(photos[0]), embed(photos[0], 1)), strict=True)
        ] == 2 * [not is_deleted]


@pytest.mark.slow
def test_options_use_no_further_encoders(cache, photos):
    embed = define(cache)
    for prompt in 2 * [*range(300)]:
        embed(photos[0], prompt)
    cache.stats()
    assert edgecache.cache_info(embed).hits == 300
    assert sum(embed.name in encoder for encoder in cache.cluster()["encoders"]) == 1


@pytest.mark.parametrize("size", [8, 400_000])
def test_sealed_result_is_exact_and_unreadable_on_the_node(cache, photos, monkeypatch, size):
    values = np.random.default_rng(0).random(size, np.float32)
    embed = define(cache, lambda: values)
    offers = watch(monkeypatch, WriteBehind, "offer")
    embed(photos[0], 1), cache.stats()
    fills = [fill for call in offers.call_args_list for fill in call.args[1]]
    assert [values[:4].tobytes() in bytes(fill.body) for fill in fills] == [False, False, False]
    assert (np.array_equal(embed(photos[0], 1), values), edgecache.cache_info(embed).hits) == (True, 1)


def test_delete_during_a_call_with_options_wins(cache, photos):
    embed = define(cache, lambda: cache.forget(digest(photos[0])))
    embed(photos[0], 1), embed(photos[0], 1)
    assert edgecache.cache_info(embed).hits == 0


@pytest.mark.parametrize("rest", [(), (1,)])
def test_entries_of_the_previous_release_hit_unless_the_image_was_deleted(cache, photos, rest):
    embed = define(cache, lambda: "new")
    embed.check_code = False
    digests = hash_legacy_call([(path,) for path in photos], [False, rest, {}], TorchMode())
    embed.cache.store(dict.fromkeys(digests, "old"), f"function:{embed.name}", "1", 0.0)
    cache.forget(digest(photos[0]))
    assert [embed(path, *rest) for path in photos] == ["new", "old"]
    cache.forget(digest(photos[1]))
    assert embed(photos[1], *rest) == "new"


def test_old_entry_hits_although_another_form_of_the_image_is_stored(cache, photos):
    embed, data = define(cache, lambda: "new"), Path(photos[0]).read_bytes()
    embed.check_code = False
    digests = hash_legacy_call([(data,)], [False, (), {}], TorchMode())
    embed.cache.store(dict.fromkeys(digests, "old"), f"function:{embed.name}", "1", 0.0)
    cache.stats()
    assert [embed(photos[0]), embed(data)] == ["new", "old"]


def test_rm_says_that_it_cannot_reach_modules(cache, url, photos, capfd):
    cache.put(os.urandom(32), np.ones(4, np.float32), encoder="torch:Net", version="1")
    main(["rm", photos[0], "--url", url])
    assert "cannot reach the results of torch:Net" in capfd.readouterr().err
