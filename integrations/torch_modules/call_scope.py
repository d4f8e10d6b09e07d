"""Tracks the cached method that a thread is in, and reports a vision tower that runs outside of any."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import torch
from torch import nn

from ...compat.pickled_paths import pickled_as
from .torch_internals import is_tracing

if TYPE_CHECKING:
    from ..model_cache import ModelCache

_OUTSIDE_CACHE: Final = (
    "the layers of the vision tower ran outside its cached methods; pass the module that you call to cached(), or wrap "
    "your function with cached(function, name=..., version=...)"
)


@dataclass
class CallScope:
    """What a running method shares with the cached methods that it calls."""

    cache: ModelCache | None = None
    """The cache that already covers this call, and so must not also store its intermediate results."""
    outcomes: list[str | None] = field(default_factory=list)
    """For each cached method that was called, why it bypassed the cache, or None if it did not."""


current_scope: ContextVar[CallScope | None] = ContextVar("current_scope", default=None)


@contextmanager
def enter_scope(cache: ModelCache | None = None) -> Iterator[CallScope]:
    scope = CallScope(cache)
    token = current_scope.set(scope)
    try:
        yield scope
    finally:
        current_scope.reset(token)


def is_recording_graph(arguments: Iterable[object]) -> bool:
    """Return whether torch is compiling, tracing or capturing a call, which must then have no effect of ours."""
    if torch.compiler.is_compiling() or is_tracing():
        return True
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
        return True
    return any(isinstance(argument, torch.fx.Proxy) for argument in arguments)


@pickled_as("edgecache.client.integrations.torch_modules.call_scope")
class UncachedCallHook:
    """A pre-hook for a tower's first layer. Without it, code that avoids every cached method would go unreported."""

    def __init__(self, cache: ModelCache) -> None:
        self.cache = cache

    def __call__(self, _layer: nn.Module, args: tuple[object, ...]) -> None:
        try:
            if not is_recording_graph(args) and current_scope.get() is None:
                self.cache.statistics.record_bypass(_OUTSIDE_CACHE)
        except Exception:  # This runs within the program's own call.
            pass
