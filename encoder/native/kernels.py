"""Selects the fastest kernel for this CPU. All kernels return the same bits, whatever the number of threads."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Protocol

from ...protocol.errors import InvalidValue
from .layers import Bytes, Floats, Linear, Precision, Transform
from .reference import NumpyKernel

_COMPILED: list[str] = []
if os.environ.get("EDGECACHE_NATIVE") != "0":
    with suppress(ImportError):  # The package was installed without a compiler.
        from . import _vit

        _COMPILED = _vit.list_kernels()

NAMES = (*_COMPILED, NumpyKernel.name)
"""The available kernels, in order of preference."""


class Kernel(Protocol):
    """The operations of a transformer. All matrices are contiguous and have one row per token."""

    name: str

    def transform(self, transform: Transform, values: Floats, out: Floats) -> None:
        """Apply `transform` to each row."""

    def linear(self, layer: Linear, packed: Bytes, values: Floats, out: Floats) -> None:
        """Apply the layer's transform and then its weights."""

    def attend(self, precision: Precision, heads: int, qkv: Floats, out: Floats) -> None:
        """Apply self-attention, in INT16 or float32 and with a base-2 softmax, to `qkv` (tokens, 3 × dim)."""


class CompiledKernel:
    """Implements `Kernel` with the C extension and its own thread pool."""

    def __init__(self, name: str, threads: int) -> None:
        self.name = name
        self._context = _vit.create_context(_COMPILED.index(name), threads)

    def transform(self, transform: Transform, values: Floats, out: Floats) -> None:
        _vit.transform(self._context, len(values), out.shape[1], transform.kind, values, transform.coefficients, out)

    def linear(self, layer: Linear, packed: Bytes, values: Floats, out: Floats) -> None:
        kind, coefficients = layer.transform
        sizes = (len(values), layer.inputs, kind, layer.precision, layer.outputs)
        _vit.linear(self._context, *sizes, layer.is_residual, values, coefficients, packed, out)

    def attend(self, precision: Precision, heads: int, qkv: Floats, out: Floats) -> None:
        _vit.attend(self._context, precision, len(qkv), heads, out.shape[1] // heads, qkv, out)


def open_kernel(threads: int = 1, name: str = NAMES[0]) -> Kernel:
    """Return a kernel that uses up to `threads` threads. Raises `InvalidValue` if `name` is unavailable."""
    if name not in NAMES:
        raise InvalidValue(f"kernel {name!a} is unavailable, expected one of {', '.join(NAMES)}")
    return CompiledKernel(name, threads) if name in _COMPILED else NumpyKernel()


def is_accelerated() -> bool:
    """Return whether an AVX2 or NEON kernel is available. The others are slower than torch."""
    return NAMES[0] not in ("portable", NumpyKernel.name)
