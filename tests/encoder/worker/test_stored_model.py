"""A snapshot notices every change that could alter a model's fingerprint, and no other."""

import json
import os
import sys
from pathlib import Path

import numpy as np
import onnx
import pytest
from edgecache.encoder.hub.cache import CachedModel
from edgecache.encoder.spec import Spec
from edgecache.encoder.worker import stored_model
from edgecache.encoder.worker.worker import EncoderWorker
from onnx import TensorProto, helper, numpy_helper

ONNX = "onnx:shelf/onnx/model.onnx"
SETTINGS = {"size": {"height": 4, "width": 4}, "resample": 2, "image_mean": [0.5] * 3, "image_std": [0.5] * 3}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(stored_model, "SETTLED_S", 0)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    Path("shelf/onnx").mkdir(parents=True)
    Path("shelf/model.safetensors").write_text("old")
    Path("shelf/preprocessor_config.json").write_text(json.dumps(SETTINGS))
    pixels, features = (helper.make_tensor_value_info(name, TensorProto.FLOAT, [1, 3, 4, 4]) for name in "xy")
    scale = numpy_helper.from_array(np.full((1, 3, 4, 4), 2, np.float32), "w")
    graph = helper.make_graph([helper.make_node("Mul", ["x", "w"], ["y"])], "g", [pixels], [features], [scale])
    model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)])
    onnx.save(model, "shelf/onnx/model.onnx", save_as_external_data=True, location="weights.bin", size_threshold=0)


def examine(spec, snapshot=""):
    source = stored_model.examine_source(Spec.parse(spec))
    source.compare(snapshot)
    return source


def load(spec, version="local"):
    source = examine(spec)
    source.begin_load()
    source.end_load(version)
    return source.snapshot


@pytest.mark.parametrize(
    ("spec", "file", "matters"),
    [
        ("int8:./shelf", "shelf/model.safetensors", True),
        ("hf:./shelf", "shelf/tokenizer.json", True),
        ("int8:./shelf", "shelf/onnx/log.txt", False),
        ("vit:shelf/model.safetensors", "shelf/model.safetensors", True),
        ("vit:shelf/model.safetensors", "shelf/log.txt", False),
        (ONNX, "shelf/onnx/model.onnx", True),
        (ONNX, "shelf/onnx/weights.bin", True),
        (ONNX, "shelf/preprocessor_config.json", True),
        (ONNX, "shelf/onnx/preprocessor_config.json", True),
        (ONNX, "shelf/onnx/processor_config.json", True),
        (ONNX, "shelf/config.json", True),
        (ONNX, "shelf/onnx/log.txt", False),
        (ONNX, "shelf/model.safetensors", False),
    ],
)
def test_only_files_that_the_loader_may_read_count(spec, file, matters):
    snapshot = load(spec)
    assert examine(spec, snapshot).is_unchanged
    Path(file).write_text("retrained")
    assert examine(spec, snapshot).is_unchanged != matters


def test_copy_that_preserves_the_size_and_time_is_noticed():
    snapshot = load("int8:./shelf")
    path = Path("shelf/model.safetensors")
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:
        path.write_text("new")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert not examine("int8:./shelf", snapshot).is_unchanged


def test_file_that_changes_during_a_load_leaves_nothing_to_trust():
    source = examine("int8:./shelf", load("int8:./shelf"))
    source.begin_load()
    Path("shelf/model.safetensors").write_text("retrained")
    source.end_load("local")
    assert (source.is_unchanged, source.snapshot) == (False, "")


def test_file_that_could_change_within_its_timestamps_resolution_is_not_trusted(monkeypatch):
    monkeypatch.setattr(stored_model, "SETTLED_S", 3600)
    assert not examine("int8:./shelf", load("int8:./shelf")).is_unchanged


@pytest.mark.parametrize("has_hub_client", [True, False])
def test_hub_model_follows_its_pinned_commit(has_hub_client, monkeypatch):
    cache = CachedModel("team/shelf")
    cache.pin("a" * 40, "main")
    snapshot = load("hf:team/shelf", "a" * 40)
    if not has_hub_client:
        monkeypatch.setitem(sys.modules, "edgecache.encoder.hub.cache", None)
    cache.write_ref("main", "b" * 40)
    assert examine("hf:team/shelf", snapshot).is_unchanged
    cache.pin("b" * 40, "main")
    assert not examine("hf:team/shelf", snapshot).is_unchanged


def test_failed_load_that_has_downloaded_its_model_no_longer_follows_the_members():
    source = examine("hf:team/shelf")
    assert source.is_defined_by_hub
    CachedModel("team/shelf").pin("b" * 40, "main")
    source.end_load(None)
    assert (source.is_defined_by_hub, source.version) == (False, "b" * 40)


@pytest.mark.slow
async def test_worker_takes_the_snapshot_and_loads_the_expected_name():
    onnx.save(onnx.load("shelf/onnx/model.onnx"), "shelf/onnx/model.onnx")  # Python 3.10 cannot load separate weights.
    worker = EncoderWorker(ONNX, threads=1)
    try:
        identity = (await worker.load()).identity
    finally:
        await worker.close()
    source = examine(ONNX, worker.source.snapshot)
    assert (source.is_unchanged, source.name, source.version) == (True, identity.name, identity.version)


def test_snapshot_of_a_gguf_encoder_covers_both_files_and_its_limit():
    spec = "gguf:model.gguf?mmproj=tower.gguf"
    for name in "model.gguf", "tower.gguf":
        Path(name).write_text("old")
    for name in "model.gguf", "tower.gguf":
        source = examine(spec)
        source.begin_load()
        source.end_load("local")
        assert examine(spec, source.snapshot).is_unchanged
        assert not examine(f"{spec}&max_tokens=64", source.snapshot).is_unchanged
        Path(name).write_text("retrained")
        assert not examine(spec, source.snapshot).is_unchanged
