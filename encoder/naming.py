"""Derives an encoder's name from its spec, both for the loaders and for a node whose encoder has not loaded."""

from __future__ import annotations

import os
import re
from pathlib import Path

from ..protocol.keys import ENCODER_NAME_CHARS_MAX
from .spec import Kind, Spec

_FORBIDDEN_CHARACTER = re.compile(r"[^!-?A-~]")  # A name is visible ASCII without "@".


def is_hub_model(spec: Spec) -> bool:
    """Return whether `spec` names a model on the Hub. A directory of the same name takes precedence."""
    is_path = spec.source.startswith(("/", "./", "../")) or os.path.isdir(spec.source)
    return spec.kind in (Kind.HUGGINGFACE, Kind.INT8) and not is_path


def derive_name(spec: Spec) -> str:
    """Return the name of an `hf:`, `int8:`, `vit:` or `onnx:` encoder.

    An ONNX file from `edgecache-encoder export` carries a name, which it uses instead.
    """
    if is_hub_model(spec):
        model = spec.source.partition("@")[0]
    elif spec.kind in (Kind.HUGGINGFACE, Kind.INT8):
        model = Path(spec.source).resolve().name
    else:
        model = Path(spec.source).stem
    name = f"{spec.kind}:{_FORBIDDEN_CHARACTER.sub('-', model)}"
    return name[: ENCODER_NAME_CHARS_MAX - len(spec.output)] + spec.output
