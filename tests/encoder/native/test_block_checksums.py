"""A restart reads little of a checkpoint, and damage to it still never reaches a result."""

from dataclasses import replace
from hashlib import sha256

import numpy as np
import pytest
from edgecache.encoder.hub import retries
from edgecache.encoder.hub.cache import CachedModel
from edgecache.encoder.models import preset_encoder
from edgecache.encoder.native import block_checksums
from edgecache.encoder.native.tensor_file import index_tensors
from edgecache.encoder.presets import PRESETS, PresetFile
from huggingface_hub import constants
from safetensors.numpy import save_file

from tests.encoder.models.helpers import photograph, saved
from tests.encoder.small_hub import Link, serving, use_hub


@pytest.fixture(autouse=True)
def _small_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(block_checksums, "BLOCK_BYTES", 256)
    monkeypatch.setattr(block_checksums, "_checksums", {})
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def flip(path, offset):
    content = bytearray(path.read_bytes())
    content[offset] ^= 0x40
    path.write_bytes(content)


def test_only_the_rows_that_are_read_are_verified(tmp_path):
    words = np.arange(100 * 33, dtype=np.float32).reshape(100, 33)
    save_file({"words": words}, path := tmp_path / "model.safetensors", metadata={"format": "pt"})
    facts, plain = (path, path.stat().st_size, sha256(path.read_bytes()).hexdigest(), tmp_path), index_tensors(path)
    assert block_checksums.verify_on_read(*facts)
    assert index_tensors(path) == plain
    np.testing.assert_array_equal(plain["words"].read(), words)
    flip(path, -1)
    assert block_checksums.verify_on_read(*facts), "a restart does not read the file"
    np.testing.assert_array_equal(plain["words"].select_row(50).read(), words[50])
    with pytest.raises(block_checksums.DamagedWeights):
        plain["words"].select_row(99).read()
    assert not block_checksums.verify_on_read(*facts)


@pytest.mark.slow
@pytest.mark.parametrize("damaged", ["nothing", "header", "head", "block", "checksums"])
def test_restart_gives_the_same_bits_whatever_is_damaged(damaged, tmp_path, monkeypatch):
    preset = PRESETS["siglip-base"]
    hub = saved("siglip", tmp_path / "hub/org/model" / preset.commit)
    (hub.parent / "refs.json").write_text("{}")
    contents = {name: (hub / name).read_bytes() for name in ("config.json", "model.safetensors")}
    files = tuple(PresetFile(name, len(data), sha256(data).hexdigest()) for name, data in contents.items())
    small = replace(preset.preprocessing, height=32, width=32)
    preset = replace(
        preset, repository="org/model", files=files, preprocessing=small, shape=(16, 32), sentencepiece=None
    )
    monkeypatch.setattr(preset_encoder, "TEXT_PRESET_NAMES", ())
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(retries, "RETRY_DELAYS_S", (0, 0))
    weights = CachedModel("org/model").get_snapshot(preset.commit) / "model.safetensors"

    def start():
        return preset_encoder.load(preset, 1, is_pooled=True).encode_batch([photograph()[1]])[0].tobytes()

    with serving(tmp_path / "hub", Link()) as url:
        use_hub(url, monkeypatch)
        expected, tensors = start(), index_tensors(weights)
        if damaged == "nothing":
            monkeypatch.delattr(block_checksums, "_compute")
        elif damaged == "checksums":
            flip(*tmp_path.rglob("*.blocks"), 0)
        elif damaged == "header":
            flip(weights, 20)
        else:
            name = {"head": "head.mlp.fc2.bias", "block": "vision_model.encoder.layers.0.mlp.fc1.bias"}[damaged]
            flip(weights, next(tensor.offset + 3 for key, tensor in tensors.items() if key.endswith(name)))
            for packed in tmp_path.rglob("*.vit") if damaged == "block" else ():
                packed.unlink()
        assert start() == expected
    assert weights.read_bytes() == contents["model.safetensors"]
