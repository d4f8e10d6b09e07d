"""Lets an encoder tell its queue that an image is almost finished, so that the next one arrives in time.

The callback travels in the request's context, as `transfer_progress.py` does, because several objects wrap the encoder.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_current: ContextVar[Callable[[], None] | None] = ContextVar("lane_handover", default=None)


@contextmanager
def hand_over_with(callback: Callable[[], None] | None) -> Iterator[None]:
    """Let the encode in this block call `callback` once, shortly before its result. An encoder need not call it."""
    outer = _current.get()
    _current.set(callback)
    try:
        yield
    finally:
        _current.set(outer)


def get_handover() -> Callable[[], None] | None:
    """Return the callback of the current encode, or None if no image waits for its lane."""
    return _current.get()
