"""Traces the random operators of torch for `RandomDraws`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from .torch_internals import bind_arguments, create_dispatch_mode, run_probe


def trace_torch(on_draw: Callable[[], None]) -> Any:
    """Return a context manager that calls `on_draw` if this thread runs a random operator."""

    def observe(operator: Any, args: Any, kwargs: Any) -> None:
        try:
            if _is_random(operator, args, kwargs):
                on_draw()
        except Exception:  # This runs within the program's own call.
            on_draw()

    return create_dispatch_mode(observe)


def _is_random(operator: Any, args: Any, kwargs: Any) -> bool:
    if torch.Tag.nondeterministic_seeded not in operator.tags:
        return False
    values = bind_arguments(operator, args, kwargs)
    # Dropout, attention and recurrent layers have the tag even if they are switched off.
    return not any(values.get(name) == 0 for name in ("dropout_p", "train", "training"))


@functools.cache
def can_trace_torch() -> bool:
    """Return whether the tracer sees a draw. This is checked late, because the first traced operator takes seconds."""

    def probe() -> bool:
        draws = []
        with create_dispatch_mode(lambda *call: draws.append(_is_random(*call))):
            torch.rand(1, generator=torch.Generator())
        return any(draws)

    return run_probe(probe)
