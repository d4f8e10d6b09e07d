"""Keeps a hit from skipping an exchange between the processes of `torch.distributed`.

One process may hit where another misses. The one that misses would then wait forever in a collective operation, or
pair it with a later one and get a wrong sum. The check therefore uses only what all processes have in common, the
module's code and structure, and comes before the lookup.
"""

from __future__ import annotations

import re
from types import FunctionType, ModuleType
from typing import Any, Final

import torch
from torch import nn

from ...client.call_keys.bytecode import find_references, package_of
from ...client.call_keys.hashing import Unhashable
from ..guards import Guards
from .object_graph import ObjectGraph

IS_SHARDED: Final = "the model's weights are sharded across processes"
USES_DISTRIBUTED: Final = "the model's code uses torch.distributed, and a hit would leave the other processes waiting"

_PACKAGES: Final = ("torch.distributed", "torch.nn.parallel.distributed")
_COLLECTIVE: Final = re.compile(r"(all_\w+|barrier|batch_isend_irecv|broadcast\w*|gather\w*|i?recv|reduce\w*|i?send)")


def has_other_processes() -> bool:
    distributed = torch.distributed
    return bool(distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1)


class ExchangeCheck:
    """Decides whether one method of a module may communicate, and decides again whenever the module changes."""

    def __init__(self, method: str, replaced: object) -> None:
        self._method = method
        self._replaced = replaced
        self._verdict: tuple[Guards, str | None] | None = None

    def check(self, module: nn.Module) -> None:
        """Raise `Unhashable` if other processes may depend on this one running the method."""
        if not has_other_processes():
            return
        verdict = self._verdict
        if verdict is None or not verdict[0].hold():
            guards = Guards(module)
            graph = ObjectGraph(module, self._method, guards, allows_training=True)
            verdict = self._verdict = guards, _find_exchange(graph.explore(self._replaced))
        if verdict[1] is not None:
            raise Unhashable(verdict[1])


def _find_exchange(objects: list[Any]) -> str | None:
    for value in objects:
        # DeepSpeed's ZeRO-3 marks its ordinary parameters with `ds_id`.
        if isinstance(value, torch.Tensor) and (_is_distributed(type(value)) or hasattr(value, "ds_id")):
            return IS_SHARDED
    if any(map(_is_distributed, objects)):
        return USES_DISTRIBUTED
    functions = [value for value in objects if type(value) is FunctionType]
    visited = set(functions)
    for function in functions:  # The graph stops at a library's helpers, such as accelerate's `reduce`.
        callees = _list_globals(function)
        if _communicates(function, callees):
            return USES_DISTRIBUTED
        for callee in callees:
            if type(callee) is FunctionType and callee not in visited and package_of(callee.__module__) != "torch":
                visited.add(callee)
                functions.append(callee)
    return None


def _is_distributed(value: object) -> bool:
    """Return whether `value` is a module, class or function of `torch.distributed`."""
    if isinstance(value, ModuleType):
        return value.__name__.startswith(_PACKAGES)
    return isinstance(value, type | FunctionType) and str(value.__module__).startswith(_PACKAGES)


def _list_globals(function: FunctionType) -> list[object]:
    """Return the global variables that `function` reads, and the function that it wraps."""
    names = find_references(function.__code__).variables
    return [*map(function.__globals__.get, names), vars(function).get("__wrapped__")]


def _communicates(function: FunctionType, variables: list[object]) -> bool:
    """Return whether `function` names a collective operation. Libraries also ask for the rank just to log once."""
    references = find_references(function.__code__)
    names = [*references.imports, *references.attributes]
    has_access = any("distributed" in name for name in names) or any(map(_is_distributed, variables))
    return has_access and any(map(_COLLECTIVE.fullmatch, [*references.variables, *references.attributes]))
