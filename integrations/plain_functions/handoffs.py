"""Looks into the objects through which threads, tasks and processes hand values to a function.

A model that is borrowed from a queue, or awaited from a future, decides the result as much as one in a variable. An
object that the function only writes to, such as a queue for progress reports, does not count.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import queue
import weakref
from contextlib import suppress
from typing import Any, Final

from ...client.call_keys.hashing import Unhashable
from .access_paths import AccessPaths
from .bound_state import Members

_QUEUE_READERS: Final = frozenset({".get", ".get_nowait", ".queue"})
_PROXY_WRITERS: Final = frozenset({".append", ".extend", ".set", ".update"})
_DATA_PROXIES: Final = frozenset({"ArrayProxy", "DictProxy", "ListProxy", "NamespaceProxy", "ValueProxy"})

# A pool is empty while other threads have borrowed all of its models, so it counts by what it held last.
_last_items: weakref.WeakKeyDictionary[object, list[object]] = weakref.WeakKeyDictionary()


def list_queued(value: Any, paths: AccessPaths) -> list[object]:
    """Return the items that a function can take from `value`, if that is a queue.

    Raises:
        Unhashable: If the function takes items that cannot be seen.
    """
    cls: type = type(value)
    is_taken = any(path and path[0] in _QUEUE_READERS for path in paths)
    if not hasattr(cls, "get_nowait") or not (is_taken or () in paths):
        return []
    if issubclass(cls, queue.Queue):
        with value.mutex:
            items = list(value.queue)
    elif issubclass(cls, asyncio.Queue):
        items = list(vars(value)["_queue"])
    elif is_taken or not value.empty():
        raise Unhashable(f"the items of a {cls.__name__} of {cls.__module__} are hidden, unlike those of a queue.Queue")
    else:
        return []
    if items:
        _last_items[value] = items
    elif is_taken and value not in _last_items:
        raise Unhashable("it is an empty queue")
    return items or _last_items.get(value, [])


def list_handed_over(value: Any, paths: AccessPaths) -> Members:
    """Return what a function can read from `value`, if that is a future, an event or shared between processes."""
    cls: type = type(value)
    steps = {path[0] if path else "" for path in paths}
    if issubclass(cls, concurrent.futures.Future | asyncio.Future):
        with suppress(Exception, asyncio.CancelledError):
            if value.done():
                return [("result", value.result())]
        return [("result", "none yet")]  # Unlike None, this does not let the result pass for a lazily loaded model.
    if cls.__name__ in ("Event", "EventProxy") and ".is_set" in steps:
        return [("is set", value.is_set())]
    if cls.__module__ == "multiprocessing.sharedctypes" and steps - {".acquire", ".get_lock", ".release"}:
        return [("contents", bytes(value.get_obj()))]
    if cls.__module__ == "multiprocessing.shared_memory":
        return [("contents", value.buf if hasattr(cls, "buf") else list(value))]
    if cls.__name__ in _DATA_PROXIES and steps - _PROXY_WRITERS:
        return [("contents", value._getvalue())]  # noqa: SLF001
    return []
