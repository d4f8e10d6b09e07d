"""Tests for `--device`. No GPU is needed: torch's "cpu:0" and "meta" stand in for a working and a broken one."""

from types import SimpleNamespace

import pytest
import torch
from edgecache.encoder import devices
from edgecache.encoder import load as loading
from edgecache.encoder.models import runtime_choice
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue

from tests.encoder.models.helpers import photograph, saved


@pytest.fixture(autouse=True)
def _restore_precision():
    """Moving a model turns TF32 off in the whole process, which would change the keys of later tests' modules."""
    matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
    precision, allows_tf32 = matmul.fp32_precision, cudnn.allow_tf32
    yield
    matmul.fp32_precision = precision
    cudnn.allow_tf32 = allows_tf32


@pytest.mark.parametrize("gpu", ["cuda", "mps", ""])
def test_auto_takes_any_gpu_and_a_missing_one_is_an_error(gpu, monkeypatch):
    monkeypatch.setattr(devices, "_DRIVER_FILES", [__file__])
    monkeypatch.setitem(devices._PROBES, devices.TORCH, f"print({gpu!r})")
    assert devices.resolve_device("auto") == devices.resolve_device(gpu or "cpu") == (gpu or "cpu")
    for missing in {"cuda", "mps"} - {gpu}:
        with pytest.raises(EncoderUnavailable, match=f"--device {missing} is not available"):
            devices.resolve_device(missing)


@pytest.mark.parametrize("spec", ["dinov2-small", "fast.toml", "module:a:b"])
def test_gpu_is_refused_where_it_would_be_ignored(spec):
    with pytest.raises(InvalidValue, match="--device cuda does not apply"):
        loading.load(spec, device="cuda")


def test_onnx_file_does_not_silently_stay_on_the_cpu(monkeypatch):
    monkeypatch.setattr(loading, "load_reference", lambda *_: SimpleNamespace(device="cpu"))
    assert loading.load("onnx:model.onnx", device="auto").device == "cpu"
    with pytest.raises(InvalidValue, match="cuda is not available to ONNX Runtime"):
        loading.load("onnx:model.onnx", device="cuda")


def test_model_keeps_its_identity_on_another_device(tmp_path, monkeypatch):
    monkeypatch.setattr(loading, "resolve_device", lambda _: "cpu:0")
    encoder = loading.load(spec := f"hf:{saved('vit', tmp_path)}", device="auto")
    assert (encoder.device, encoder.identity) == ("cpu:0", loading.load_reference(spec).identity)


def test_only_auto_falls_back_from_a_broken_device(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(loading, "resolve_device", lambda _: "meta")
    monkeypatch.setattr(runtime_choice, "load_native", lambda *_: None)
    encoder = loading.load(spec := f"hf:{saved('vit', tmp_path)}", device="auto")
    assert encoder.encode_batch([photograph()[1]])[0].shape == encoder.shape
    assert "using the CPU: the model cannot run on meta" in caplog.text
    with pytest.raises(InvalidValue, match="cannot run on meta"):
        loading.load(spec, device="cuda")


def test_device_that_changes_the_features_is_refused():
    encoder = loading.load("edgecache/tiny")
    encoder.model.register_forward_hook(lambda _, __, tokens: tokens if encoder.device == "cpu" else tokens.round())
    with pytest.raises(InvalidValue, match=r"0\.9999 is required"):
        encoder.move_to("cpu:0")
