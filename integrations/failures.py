"""Keeps the failures of a cache from reaching the program whose call it wraps."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from ..client.call_keys.hashing import Unhashable

_PENDING: Final = object()

_log = logging.getLogger(__name__)


def describe_failure(error: Exception) -> str:
    """Return the reason to give for a call that `error` has kept from being cached."""
    _log.debug("A call is not cached", exc_info=error)
    return str(error) if isinstance(error, Unhashable) else f"{error!r:.200}"


@contextmanager
def contain_failures(record_bypass: Callable[[str], None]) -> Iterator[None]:
    """Leave the block at any error, and report it as a bypass."""
    try:
        yield
    except Exception as error:
        with suppress(Exception):
            record_bypass(describe_failure(error))


class OriginalCall:
    """The call that the program has made. It runs at most once, and only its own exceptions reach the program."""

    def __init__(self, run: Callable[[], Any]) -> None:
        self.elapsed_s = 0.0
        self._run = run
        self._result: Any = _PENDING
        self._error: Exception | None = None

    def serve(self, attempt: Callable[[], Any], record_bypass: Callable[[str], None]) -> Any:
        """Return the result of `attempt`, which may call `run`. If it fails, return or raise what the call does."""

        def record_own_failure(reason: str) -> None:
            if self._error is None:
                record_bypass(reason)

        with contain_failures(record_own_failure):
            return attempt()
        try:
            if self._error is not None:
                raise self._error
            return self._run() if self._result is _PENDING else self._result
        finally:
            self._error = None  # Its traceback refers to this object. The cycle would keep the call's tensors alive.

    def run(self) -> Any:
        started = time.perf_counter()
        try:
            self._result = self._run()
        except Exception as error:
            self._error = error
            raise
        self.elapsed_s = time.perf_counter() - started
        return self._result
