"""Decides whether an upload tells the node how long its caller waits, which lets a busy node refuse it early."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ..defaults import DefaultTimeout

_wants_refusals = ContextVar("wants_refusals", default=False)


def states_patience(timeout_s: float) -> bool:
    """Return whether to state `timeout_s`. A caller that has chosen none would rather wait than be refused."""
    return not isinstance(timeout_s, DefaultTimeout) or _wants_refusals.get()


@contextmanager
def preferring_refusals() -> Iterator[None]:
    """State even a default timeout within this block, for a caller that can continue with a later frame."""
    token = _wants_refusals.set(True)
    try:
        yield
    finally:
        _wants_refusals.reset(token)
