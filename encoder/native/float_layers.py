"""Float32 layers for the heads of vision and text towers. Unlike BLAS, they give the same bits on every CPU."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ...protocol.errors import InvalidValue
from .layers import Floats, Kernel, Linear, Precision, Transform
from .packing import pack_layer
from .tensor_file import StoredTensor, check_finite
from .tower import allocate


class Dense:
    """Computes `rows @ weight.T + bias` from packed weights, which stay in memory."""

    def __init__(self, kernel: Kernel, weight: Floats, bias: Floats | None = None) -> None:
        outputs, inputs = weight.shape
        self._kernel, self._layer = kernel, Linear(inputs, outputs, Precision.FLOAT32, Transform())
        self._packed = pack_layer(self._layer, weight, np.zeros(outputs, np.float32) if bias is None else bias)

    def __call__(self, rows: Floats) -> Floats:
        out = allocate(len(rows), self._layer.outputs)
        self._kernel.linear(self._layer, self._packed, np.ascontiguousarray(rows), out)
        return out


def multiply(kernel: Kernel, rows: Floats, weight: Floats) -> Floats:
    """Return `rows @ weight.T`. This packs the rows instead of the weights, which is faster if they are used once."""
    return Dense(kernel, rows)(weight).T


def apply_transform(kernel: Kernel, transform: Transform, rows: Floats) -> Floats:
    out = allocate(*rows.shape)
    kernel.transform(transform, np.ascontiguousarray(rows), out)
    return out


class Weights:
    """Reads a checkpoint's tensors on demand, and builds layers from them. Missing ones raise `InvalidValue`."""

    def __init__(self, kernel: Kernel, tensors: Mapping[str, StoredTensor]) -> None:
        self.kernel, self.tensors = kernel, tensors

    def find(self, name: str) -> StoredTensor:
        if name not in self.tensors:
            raise InvalidValue(f"its weights lack {name}")
        return self.tensors[name]

    def read(self, name: str) -> Floats:
        return check_finite(name, self.find(name).read())

    def load_dense(self, name: str) -> Dense:
        return Dense(self.kernel, self.read(f"{name}.weight"), self.read(f"{name}.bias"))


class LayerNorm:
    def __init__(self, weights: Weights, name: str, epsilon: float) -> None:
        self._kernel, self._transform = weights.kernel, Transform.norm(epsilon)
        self._gain, self._bias = weights.read(f"{name}.weight"), weights.read(f"{name}.bias")

    def __call__(self, rows: Floats) -> Floats:
        return apply_transform(self._kernel, self._transform, rows) * self._gain + self._bias
