"""Tests for loading encoders from specs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from edgecache.common.extras import install_command
from edgecache.encoder.load import load
from edgecache.protocol.errors import InvalidValue


def test_custom_factory_is_called(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = "class Mine:\n    identity, shape, encode_batch = 1, (1, 2), 2\n\ndef make(): return Mine()\n"
    (tmp_path / "some_users_encoder.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    assert load("module:some_users_encoder:make").shape == (1, 2)


@pytest.mark.parametrize(
    ("source", "name"), [("no_such_module:make", "no_such_module"), ("json:no_such_factory", "no_such_factory")]
)
def test_a_missing_module_or_factory_is_named(source: str, name: str) -> None:
    with pytest.raises(InvalidValue, match=name):
        load(f"module:{source}")


@pytest.mark.parametrize(
    ("source", "message"),
    [("os:sep", "is str, expected a callable"), ("os:getcwd", "str without identity, shape, encode_batch")],
)
def test_invalid_factory_is_a_permanent_error(source: str, message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        load(f"module:{source}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "missing", "extra"),
    [
        ("edgecache/tiny", "torch", "encoder"),
        ("int8:some/model", "huggingface_hub", "images"),
        ("onnx:some.onnx", "onnxruntime", "onnx"),
    ],
)
def test_missing_dependency_error_names_extra(spec: str, missing: str, extra: str, tmp_path: Path) -> None:
    (tmp_path / "torch.py").touch()  # The real one would take seconds to import before transformers is missed.
    script = f"import sys; sys.modules[{missing!r}] = None; from edgecache.encoder.load import load; load({spec!r})"
    result = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert f"InvalidValue: {missing} is not installed: {install_command(extra)}" in result.stderr
