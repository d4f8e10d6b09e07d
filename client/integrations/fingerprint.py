"""Fingerprints everything besides its arguments that the result of a torch module's method depends on."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from .bytecode import package_of
from .guards import Guards
from .hashing import Unhashable, hash_value
from .object_graph import ObjectGraph
from .weights import checksum_arrays, hash_arrays

NEEDS_GRADIENTS = "gradients are enabled; use torch.no_grad() or torch.inference_mode()"


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """One state of a module."""

    version: str
    """A SHA-256 of the module's structure, code and weights, which is the same in every process."""
    device: torch.device | None
    """The device of the module's weights."""
    structure: _Structure
    write_counts: list[int]


@dataclass(frozen=True, slots=True)
class _Structure:
    """The outcome of a traversal, which remains valid while its guards hold."""

    guards: Guards
    digest: bytes
    arrays: list[Any]
    tensors: list[Tensor]
    failure: str | None = None


class Fingerprinter:
    """Tracks one method of a module that may be trained, patched, quantized or moved between any two calls."""

    def __init__(self, module: nn.Module, method: str, replaced: object = None) -> None:
        self._module, self._method, self._replaced = module, method, replaced
        self._structure: _Structure | None = None
        self._weights: tuple[object, bytes] = None, b""
        self._stateless_version: str | None = None

    def fingerprint(self) -> Fingerprint:
        """Return the module's current fingerprint. Raises `Unhashable` if its results must not be cached."""
        structure = self._structure
        if structure is None or not structure.guards.hold():
            structure = self._structure = self._traverse()
        if structure.failure:
            raise Unhashable(structure.failure)
        tensors = structure.tensors
        if torch.is_grad_enabled() and any(tensor.requires_grad for tensor in tensors):
            raise Unhashable(NEEDS_GRADIENTS)
        write_counts, weights = _count_writes(tensors), self._weights
        if (checksum := checksum_arrays(structure.arrays)) != weights[0]:
            weights = self._weights = checksum, hash_arrays(structure.arrays)
        device = next((tensor.device for tensor in tensors if isinstance(tensor, nn.Parameter)), None)
        return Fingerprint(hash_value([structure.digest, weights[1]]).hex(), device, structure, write_counts)

    def verify(self, before: Fingerprint) -> None:
        """Raise `Unhashable` if the module has changed during a call.

        Once a version has survived one call unchanged, its weights are read again only if torch has counted a write.
        """
        is_untouched = before.structure.guards.hold() and _count_writes(before.structure.tensors) == before.write_counts
        if not is_untouched or before.version != self._stateless_version:
            if self.fingerprint().version != before.version:
                raise Unhashable("the model changed its own state during the call")
            self._stateless_version = before.version

    def _traverse(self) -> _Structure:
        guards = Guards()
        graph = ObjectGraph(self._module, self._method, guards)
        for layer in graph.layers:
            _finish_quantization(layer)
        try:
            digest = hash_value(graph.describe(self._replaced))
        except Unhashable as error:
            return _Structure(guards, b"", [], [], str(error))
        return _Structure(guards, digest, graph.arrays, [array for array in graph.arrays if isinstance(array, Tensor)])


def torch_settings(device: torch.device) -> object:
    """Return the global and thread-local settings that change what torch computes."""
    modes = torch.overrides._get_current_function_mode_stack()  # type: ignore[no-untyped-call]
    if torch._C._len_torch_dispatch_stack() or any(type(mode).__name__ != "DeviceContext" for mode in modes):
        raise Unhashable("a torch function or dispatch mode is active")
    if torch.autograd.forward_ad._current_level >= 0:
        raise Unhashable("forward-mode differentiation is active")
    backends: Any = torch.backends
    cuda, cudnn, mkldnn = backends.cuda, backends.cudnn, backends.mkldnn
    if hasattr(backends, "fp32_precision"):  # Once these have been set, reading the older flags raises an error.
        precision = [owner.fp32_precision for owner in (cuda.matmul, cudnn.conv, mkldnn.matmul, mkldnn.conv)]
    else:
        precision = [torch.get_float32_matmul_precision(), cudnn.allow_tf32]
    return (
        torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type),
        torch.get_default_dtype(),
        precision,
        (mkldnn.enabled, cudnn.enabled, backends.mha.get_fastpath_enabled()),
        (cuda.flash_sdp_enabled(), cuda.mem_efficient_sdp_enabled(), cuda.math_sdp_enabled()),
    )


def random_state(device: torch.device) -> object:
    """Return the state of the global random generators that a model on `device` can draw from."""
    states = [torch.get_rng_state(), np.random.get_state()]
    if device.type != "cpu":
        states.append(torch.get_device_module(device).get_rng_state(device))
    return hash_value(states), random.getstate()


def _finish_quantization(layer: Any) -> None:
    """Run a bitsandbytes layer on zeros. It repacks its weights on first use, which would change its fingerprint."""
    if package_of(type(layer).__module__) != "bitsandbytes" or not isinstance(layer, nn.Linear):
        return
    infers_dtype = not getattr(layer, "compute_type_is_set", True)  # It must see a real input first.
    if not (infers_dtype or layer.training or layer.weight.is_meta or torch.is_grad_enabled()):
        dtype = getattr(layer.bias, "dtype", torch.float16)
        type(layer).forward(layer, torch.zeros(1, layer.in_features, dtype=dtype, device=layer.weight.device))


def _count_writes(tensors: list[Tensor]) -> list[int]:
    return [0 if tensor.is_inference() else tensor._version for tensor in tensors]
