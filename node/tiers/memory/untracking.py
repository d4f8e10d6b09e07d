"""Hides stored payloads from CPython's cycle collector.

A full collection visits every tracked object while the event loop waits, and each entry has two of them. They form
no cycles, so reference counting alone frees them. `gc.freeze` would also shorten the pause, but would leak the cycles
of every connection that is open at the time.
"""

from __future__ import annotations

import ctypes
import gc
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from ....protocol.payload import Payload

_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untrack(payload: Payload) -> None:
    """Remove a payload's key and arena slot from the collector's lists."""
    # Only instances of classes defined in Python qualify. The destructor of a memoryview assumes that it is tracked.
    slot = payload.buffer if isinstance(payload.buffer, np.ndarray) else None
    for part in filter(gc.is_tracked, (payload.key, slot)):
        _untrack(part)
