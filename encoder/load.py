"""Loads an encoder from its spec. Nodes do this in the worker process because the imports are slow."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from ..protocol.errors import ImageError, InvalidValue
from ..protocol.keys import EncoderIdentity
from .runtimes import require_extra
from .spec import Kind, Spec


class Encoder(Protocol):
    """Computes features from image files. A `module:python.path:factory` factory must return this interface.

    Features are cached under the image's digest, so they must not depend on the other images in the batch.
    """

    @property
    def identity(self) -> EncoderIdentity: ...

    @property
    def shape(self) -> tuple[int, int]:
        """The shape (tokens, dim) of each image's features."""

    def encode_batch(self, images: Sequence[bytes]) -> list[NDArray[np.float32] | ImageError]:
        """Return float32 features (tokens, dim) for each image file, or an `ImageError` in place of a bad image."""


def load(text: str, threads: int = 1) -> Encoder:
    """Load the encoder named by the spec `text`, using `threads` inference threads.

    Raises `InvalidValue` for permanent failures, which a retry cannot fix.
    """
    spec = Spec.parse(text)
    match spec.kind:
        case Kind.TINY:
            with require_extra("encoder"):
                from .models import tiny
            return tiny.load()
        case Kind.HUGGINGFACE:
            with require_extra("hf"):
                from .models import huggingface
            return huggingface.load_projected(spec.source) if spec.is_projected else huggingface.load(spec.source)
        case Kind.VIT:
            with require_extra("encoder"):
                from .models import vit_file
            return vit_file.load(spec.source)
        case Kind.ONNX:
            with require_extra("onnx"):
                from .models import onnx_file
            return onnx_file.load(spec.source, threads)
        case Kind.PROFILE:
            with require_extra("onnx"):
                from .shortcuts import profile_loader
            return profile_loader.load(spec.source, threads, load)
        case Kind.MODULE:
            return _load_from_factory(spec.source)


def load_reference(text: str, threads: int = 1) -> Encoder:
    """Like `load`, but run a Hugging Face model in torch float32 on the CPU, to tune, export or compare it."""
    return load(text, threads)


def _load_from_factory(source: str) -> Encoder:
    """Import and call `python.path:factory`. Raises `InvalidValue` unless the factory returns an `Encoder`."""
    path, _, factory = source.partition(":")
    if (cwd := str(Path.cwd())) not in sys.path:
        sys.path.append(cwd)  # Append, so that local files cannot shadow installed modules.
    try:
        make = getattr(import_module(path), factory)
    except (ImportError, AttributeError) as error:
        raise InvalidValue(str(error)) from error
    if not callable(make):
        raise InvalidValue(f"module:{source} is {type(make).__name__}, expected a callable that takes no arguments")
    encoder: Encoder = make()
    missing = [name for name in ("identity", "shape", "encode_batch") if not hasattr(encoder, name)]
    if missing:
        raise InvalidValue(f"module:{source} returned {type(encoder).__name__} without {', '.join(missing)}")
    return encoder
