"""Tests for which of a directory's files are read, and which enter a fingerprint."""

import json

import numpy as np
import pytest
from edgecache.encoder.hub.model import resolve_model
from edgecache.encoder.models.variants import hash_variant
from edgecache.encoder.native.checkpoint import Checkpoint, index_checkpoint
from edgecache.encoder.spec import POOLED_SUFFIX, PROJECTED_SUFFIX
from safetensors.numpy import load_file, save_file

from .helpers import saved

OUTPUTS = ["", POOLED_SUFFIX, PROJECTED_SUFFIX]
TOWER_TENSOR = "vision_model.pre_layrnorm.bias"


def hash_directory(directory, output=""):
    return hash_variant(resolve_model(str(directory)), output)


def assert_reads(directory, weights):
    actual = {name: tensor.read() for name, tensor in index_checkpoint(directory).items()}
    np.testing.assert_equal(actual, {name.removeprefix("vision_model."): weights[name] for name in weights})


@pytest.mark.slow
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize(
    ("backup", "changed", "misread"),
    [
        ("model_old.safetensors", TOWER_TENSOR, OUTPUTS),
        ("model_old.safetensors", "vision_model.post_layernorm.bias", OUTPUTS[1:]),
        ("model.swa.safetensors", "text_model.final_layer_norm.bias", OUTPUTS[2:]),
        ("model_old.safetensors", "logit_scale", []),
        ("backup.safetensors", TOWER_TENSOR, []),
    ],
)
def test_own_files_win_and_only_misread_outputs_change_fingerprint(backup, changed, misread, is_sharded, tmp_path):
    weights = load_file(saved("clip", tmp_path) / "model.safetensors")
    if is_sharded:
        shard = (tmp_path / "model.safetensors").rename(tmp_path / "model-00001-of-00001.safetensors")
        index = {"weight_map": dict.fromkeys(weights, shard.name)}
        (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    clean = {output: hash_directory(tmp_path, output) for output in OUTPUTS}
    save_file(weights | {changed: np.asarray(weights[changed] + 1)}, tmp_path / backup)
    assert_reads(tmp_path, weights)
    for output in OUTPUTS:
        released = sorted({*clean[output], *resolve_model(str(tmp_path)).hash_files([tmp_path / backup])})
        assert hash_directory(tmp_path, output) == (clean[output] if output in misread else released)


@pytest.mark.parametrize("overrides", [False, True])
def test_file_that_completes_the_tower_stays_in_the_fingerprint(overrides, tmp_path):
    weights = load_file(saved("clip", tmp_path) / "model.safetensors")
    save_file({name: weights[name] for name in weights if name != TOWER_TENSOR}, tmp_path / "model.safetensors")
    rest = {name: np.asarray(values + overrides) for name, values in weights.items()}
    save_file(rest | {TOWER_TENSOR: weights[TOWER_TENSOR]}, tmp_path / "rest.safetensors")
    assert_reads(tmp_path, weights)
    released = resolve_model(str(tmp_path)).hash_files(tmp_path.glob("*.safetensors"))
    assert set(hash_directory(tmp_path)) >= set(released)
    assert (hash_directory(tmp_path) != released) == overrides


def test_backups_add_no_heads_or_blocks_and_may_be_damaged(tmp_path):
    names = index_checkpoint(saved("vit", tmp_path)).keys()
    extra = dict.fromkeys(["pooler.dense.weight", "encoder.layer.2.output.dense.bias"], np.ones(32, np.float32))
    save_file(extra, tmp_path / "old.safetensors")
    (tmp_path / "older.safetensors").write_text("truncated")
    assert index_checkpoint(tmp_path).keys() == names
    assert Checkpoint(tmp_path).shape.depth == 2
