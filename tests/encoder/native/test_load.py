"""Tests for packing, caching and the accuracy probe."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.encoder.native import load, recipes
from edgecache.protocol.errors import InvalidValue

from tests.encoder.native.models import MIXED, SIZE, noise, save_model

PIXELS = noise(0, 1, 3, *SIZE)


@pytest.fixture
def cache(tmp_path):
    return tmp_path / "cache"


@pytest.fixture
def open_tower(tmp_path, cache):
    model = save_model(tmp_path)
    return lambda recipe=MIXED, size=SIZE, weights_id="id", **options: load.load_tower(
        model, size, recipe, cache, weights_id, **options
    )


@pytest.fixture
def packer(monkeypatch):
    monkeypatch.setattr(load, "pack_model", spy := Mock(wraps=load.pack_model))
    return spy


def test_concurrent_loads_pack_once_and_map_the_file(open_tower, packer):
    with ThreadPoolExecutor(3) as callers:
        towers = [*callers.map(open_tower, [MIXED] * 3), open_tower()]
    assert packer.call_count == 1
    assert len({tower(PIXELS).tobytes() for tower in towers}) == 1
    assert not any(section.flags.writeable for tower in towers for section in tower.sections)


def test_weights_recipes_and_sizes_have_their_own_files(open_tower, cache):
    for options in [{}, {"weights_id": "other"}, {"size": SIZE[::-1]}, {"recipe": recipes.Recipe(MIXED.bits, 1)}]:
        open_tower(**options)
    assert len(list(cache.glob("*.vit"))) == 4


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda content: b"", "has 0 bytes"),
        (lambda content: content[:-1], "bytes, expected"),
        (lambda content: content[:32] + bytes(32) + content[64:], "does not belong to this model"),
        (lambda content: content[:9000] + bytes([content[9000] ^ 1]) + content[9001:], "checksum"),
    ],
)
def test_damaged_file_is_packed_again(open_tower, cache, caplog, damage, message):
    open_tower()
    (path,) = cache.glob("*.vit")
    content = path.read_bytes()
    path.write_bytes(damage(content))
    open_tower()
    assert message in caplog.text
    assert path.read_bytes() == content


def test_other_users_cannot_read_the_packed_weights(open_tower, cache):
    previous = os.umask(0o002)
    try:
        open_tower()
    finally:
        os.umask(previous)
    (path,) = cache.glob("*.vit")
    assert path.stat().st_mode & 0o777 == 0o660


def test_full_disk_keeps_the_weights_in_memory(open_tower, cache, caplog, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        tower = open_tower()
    assert "No space left" in caplog.text
    assert [path.suffix for path in cache.iterdir()] == [".lock"]
    assert np.array_equal(tower(PIXELS), open_tower()(PIXELS))


def test_unusable_directory_keeps_the_weights_in_memory(open_tower, cache, caplog):
    cache.touch()
    assert open_tower()(PIXELS).shape == (1, 36, 36)
    assert "packed in memory" in caplog.text


def test_interrupted_packing_publishes_nothing(open_tower, cache, packer):
    packer.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        open_tower()
    assert [path.suffix for path in cache.iterdir()] == [".lock"]


def test_lossless_recipe_uses_int16_for_a_stable_model(open_tower):
    assert "int16" in open_tower(recipes.LOSSLESS, allow_float=False).runtime


def test_lossless_recipe_falls_back_to_float_and_remembers_it(open_tower, tmp_path, packer):
    save_model(tmp_path, query_gain=1000)  # Sharp attention amplifies rounding errors.
    assert open_tower(recipes.LOSSLESS).runtime.startswith("native float32")
    packer.reset_mock()
    with pytest.raises(load.NeedsFloat):
        open_tower(recipes.LOSSLESS, allow_float=False)
    packer.assert_not_called()


@pytest.mark.parametrize(
    ("size", "message"), [((512, 512), "tokens is 16385.* 1 to 16384"), ((3, 24), "patch size is 4")]
)
def test_unsupported_size_is_rejected(open_tower, size, message):
    with pytest.raises(InvalidValue, match=message):
        open_tower(size=size)


@pytest.mark.slow
def test_loads_without_the_extension_or_torch(open_tower, tmp_path):
    script = f"""
import sys, pathlib, numpy
sys.modules["torch"] = sys.modules["edgecache.encoder.native._vit"] = None
from edgecache.encoder.native import load, recipes
path = pathlib.Path(sys.argv[1])
tower = load.load_tower(path, {SIZE}, recipes.DINOV2_SMALL, path, "id")
assert "numpy" in tower.runtime
sys.stdout.buffer.write(tower(numpy.ones({PIXELS.shape}, "f")).tobytes())
"""
    expected = open_tower(recipes.DINOV2_SMALL)(np.ones_like(PIXELS))
    assert subprocess.check_output([sys.executable, "-c", script, tmp_path]) == expected.tobytes()
