import json
import logging

import numpy as np
import pytest
from edgecache.encoder.load import load
from edgecache.encoder.models.omissions import log_omissions
from edgecache.encoder.spec import Spec
from safetensors.numpy import load_file, save_file

from .helpers import saved


def add_heads(directory, *heads, prefix=""):
    path = directory / "model.safetensors"
    tensors = load_file(path) | {f"{head}.weight": np.ones(32, np.float32) for head in heads}
    save_file({prefix + name: values for name, values in tensors.items()}, path)


def test_log_lists_the_modules_that_do_not_run(tmp_path, caplog, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    caplog.set_level(logging.INFO, "edgecache")
    add_heads(saved("vit", tmp_path), "layernorm", "front.0", prefix="model.")
    load(f"int8:{tmp_path}")
    assert caplog.messages[-1].endswith("not run: model.classifier, model.front, model.layernorm")


@pytest.mark.parametrize(("kind", "warns"), [("clip", True), ("dinov2", True), ("vit", False)])
def test_pooled_output_that_a_classifier_does_not_read_gets_a_warning(kind, warns, tmp_path, caplog):
    log_omissions(Spec.parse(f"hf:{saved(kind, tmp_path)}?output=pooled"))
    add_heads(tmp_path, "classifier")
    log_omissions(Spec.parse(f"hf:{tmp_path}"))
    assert "classifier reads" not in caplog.text
    log_omissions(Spec.parse(f"hf:{tmp_path}?output=pooled"))
    assert ("classifier reads" in caplog.text) == warns


@pytest.mark.parametrize(
    ("kind", "modules", "pooling", "difference"),
    [
        ("dinov2", ["Pooling"], {"pooling_mode": "mean"}, "Pooling (mean)"),
        ("dinov2", ["Pooling", "Normalize"], {"pooling_mode": "cls"}, ""),
        ("vit", ["Pooling"], {"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}, ""),
        ("deit", ["Pooling"], {"pooling_mode": "cls"}, "Pooling (class token)"),  # Its pooler has a dense layer.
        ("dinov2", ["Pooling", "Dense"], {"pooling_mode": "cls"}, "Dense"),
        ("dinov2", ["Pooling"], None, "Pooling (of an unknown mode)"),
        ("clip", [], None, "CLIP's projection"),
    ],
)
def test_sentence_transformers_get_a_warning_only_if_they_differ(kind, modules, pooling, difference, tmp_path, caplog):
    steps = [{"type": f"sentence_transformers.models.{name}", "path": name} for name in ["Transformer", *modules]]
    (saved(kind, tmp_path) / "modules.json").write_text(json.dumps(steps))
    (tmp_path / "Pooling").mkdir()
    (tmp_path / "Pooling/config.json").write_text(json.dumps(pooling))
    log_omissions(Spec.parse(f"int8:{tmp_path}?output=pooled"))
    assert caplog.text.partition("modules.json applies ")[2].partition(".")[0] == difference
