"""Shares ONNX traces between tests. Tracing takes up to a second, and many tests export the same few models."""

from __future__ import annotations

import copyreg
import io
import pickle
from hashlib import sha256

import torch

_export = torch.onnx.export
_files: dict[bytes, bytes] = {}


def export_once(module: torch.nn.Module, inputs: tuple[torch.Tensor, ...], file: io.BytesIO, **options: object) -> None:
    """Call `torch.onnx.export`, unless it has already seen the same module, inputs and options.

    Modules are the same if their classes, attributes and weights are. A test that patches a module's class must
    therefore export a model of its own.
    """
    key = _digest((module, inputs, options))
    if key not in _files:
        _export(module, inputs, traced := io.BytesIO(), **options)
        _files[key] = traced.getvalue()
    file.write(_files[key])


def _digest(value: object) -> bytes:
    pickler = pickle.Pickler(pickled := io.BytesIO())
    # The pickle of a tensor contains its address, so equal tensors would have different digests.
    pickler.dispatch_table = copyreg.dispatch_table | {torch.Tensor: _reduce_tensor, torch.nn.Parameter: _reduce_tensor}
    pickler.dump(value)
    return sha256(pickled.getbuffer()).digest()


def _reduce_tensor(tensor: torch.Tensor) -> tuple[object, ...]:
    return type(tensor), (str(tensor.dtype), tuple(tensor.shape), tensor.detach().numpy().tobytes())
