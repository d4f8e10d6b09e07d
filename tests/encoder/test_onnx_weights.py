"""Tests for ONNX models that keep their weights in other files."""

import mmap
from hashlib import sha256

import numpy as np
import onnx
import onnxruntime
import pytest
from edgecache.encoder.runtimes import onnx_weights
from edgecache.encoder.runtimes.onnx_graph import OnnxGraph
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue
from onnx import helper, numpy_helper

WIDTH = onnx_weights.MAPPED_BYTES_MIN // 4
ONES = np.ones(WIDTH, np.float32)
LOADER = "add_external_initializers_from_files_in_memory"

needs_loader = pytest.mark.skipif(
    not hasattr(onnxruntime.SessionOptions, LOADER), reason="this onnxruntime is too old, as on Python 3.10"
)


def save(path, gain=2, **options):
    """Save a model that computes `gain * x + 1`, with an initializer and a constant."""
    nodes = [
        helper.make_node("Constant", [], ["bias"], value=numpy_helper.from_array(ONES, "bias")),
        helper.make_node("Mul", ["x", "gain"], ["scaled"]),
        helper.make_node("Add", ["scaled", "bias"], ["y"]),
    ]
    x, y = (helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, [WIDTH]) for name in "xy")
    graph = helper.make_graph(nodes, "graph", [x], [y], [numpy_helper.from_array(gain * ONES, "gain")])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=10)
    (path.parent / "nested").mkdir(parents=True)
    onnx.save(model, path, save_as_external_data=bool(options), **options)
    return path


def test_single_file_keeps_its_digest(tmp_path):
    path = save(tmp_path / "m.onnx")
    (tmp_path / "m.onnx.data").write_text("unused")
    assert OnnxGraph.from_file(path, 1)[1] == sha256(path.read_bytes()).digest()


def test_old_runtime_refuses_separate_weights_and_names_both_remedies(tmp_path, monkeypatch):
    monkeypatch.delattr(onnxruntime.SessionOptions, LOADER, raising=False)
    with pytest.raises(InvalidValue, match=r"too old.*external_data=False.*Python 3\.11.*--upgrade"):
        OnnxGraph.from_file(save(tmp_path / "m.onnx", location="weights"), 1)


@needs_loader
@pytest.mark.parametrize(
    "options",
    [
        {"location": "m.onnx.data"},
        {"location": "./weights"},
        {"location": "nested/größe 1.bin"},
        {"all_tensors_to_one_file": False, "convert_attribute": True},
    ],
)
def test_new_weights_change_the_digest_but_not_the_running_model(options, tmp_path):
    path = save(tmp_path / "old/m.onnx", **options)
    save(tmp_path / "new/m.onnx", gain=5, **options)
    old, old_digest = OnnxGraph.from_file(path, 1)
    name = options.get("location", "gain")
    (tmp_path / "old" / name).write_bytes((tmp_path / "new" / name).read_bytes())
    new, new_digest = OnnxGraph.from_file(path, 1)
    assert old_digest != new_digest
    np.testing.assert_array_equal([old.run(ONES)[0], new.run(ONES)[0]], [3 * ONES, 6 * ONES])


@needs_loader
def test_links_of_the_hub_cache_are_followed(tmp_path):
    path = save(tmp_path / "models--org--name/snapshots/commit/onnx/m.onnx", location="weights")
    _, digest = OnnxGraph.from_file(path, 1)
    (tmp_path / "models--org--name/blobs").mkdir()
    for index, file in enumerate([path.with_name("weights"), path]):
        file.rename(tmp_path / f"models--org--name/blobs/{index}")
        file.symlink_to(f"../../../blobs/{index}")
        assert OnnxGraph.from_file(path, 1)[1] == digest


@pytest.mark.parametrize(
    ("location", "message"),
    [
        ("../data", "outside"),
        ("linking", "outside"),
        ("missing", "no such file"),
        pytest.param("shorter", "cannot be loaded", marks=needs_loader),
    ],
)
def test_unusable_weights_are_refused_by_name(location, message, tmp_path):
    path = save(tmp_path / "model/m.onnx", location="weights")
    path.with_name("linking").symlink_to(path.with_name("weights").rename(tmp_path / "data"))
    path.with_name("shorter").write_bytes(bytes(WIDTH))
    path.write_bytes(path.read_bytes().replace(b"weights", location.encode()))
    with pytest.raises(InvalidValue, match=message) as raised:
        OnnxGraph.from_file(path, 1)
    assert location in str(raised.value)


@needs_loader
@pytest.mark.parametrize("copied_bytes", [0, ONES.nbytes])
def test_weights_that_change_after_hashing_are_loaded_again(copied_bytes, tmp_path):
    path = save(tmp_path / "m.onnx", location="weights")
    (tmp_path / "weights").write_bytes(bytes(copied_bytes))
    with pytest.raises(EncoderUnavailable, match="'weights' changed while"):
        OnnxGraph.from_file(path, 1, check=lambda digest: (tmp_path / "weights").write_bytes(ONES.tobytes()))


def test_files_are_mapped_up_to_a_limit_and_only_while_loading(tmp_path, monkeypatch):
    monkeypatch.setattr(onnx_weights, "MAPPED_FILES_MAX", 1)
    path = save(tmp_path / "m.onnx", all_tensors_to_one_file=False, convert_attribute=True)
    with path.open("rb") as file, onnx_weights.open_weight_files(path, file) as weights:
        assert [type(content) for content in weights.values()] == [mmap.mmap, bytes]
        assert [content[:] for content in weights.values()] == [ONES.tobytes(), (2 * ONES).tobytes()]
    assert weights["bias"].closed
