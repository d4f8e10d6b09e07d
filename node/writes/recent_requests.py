"""Remembers which client requests have reached this node, so that a repeated one takes effect only once."""

from __future__ import annotations

from ...protocol.fences import Fence

REQUESTS_MAX = 16_384  # A client repeats a write after 3 s. If the original is forgotten, it gets a new stamp.


class RecentRequests:
    """Maps a request ID and a name to the dot of its write, for at least the last `REQUESTS_MAX / 2` of them."""

    def __init__(self) -> None:
        self._newer: dict[int, int] = {}  # A negative dot is a first try that lost.
        self._older: dict[int, int] = {}

    def add(self, request: int, name: bytes, dot: int, *, has_won: bool = True) -> None:
        """Record a write. One that has not won counts only if it is its coordinator's second try, which is final."""
        key = hash((request, name))
        if not has_won and not 0 < abs(known := self._newer.get(key) or self._older.get(key, 0)) < dot:
            dot = known or -dot
        if len(self._newer) >= REQUESTS_MAX // 2:
            self._newer, self._older = {}, self._newer
        self._newer[key] = dot

    def find(self, fence: Fence | None, name: bytes) -> int | None:
        """Return the dot of an earlier attempt at the request of `fence`, if there was one."""
        if fence is None or not fence.floor:  # Its client has never abandoned an attempt.
            return None
        dot = self._newer.get(key := hash((fence.request, name))) or self._older.get(key, 0)
        return dot if dot > 0 else None

    def discard(self, request: int, name: bytes) -> None:
        self._newer.pop(key := hash((request, name)), None)
        self._older.pop(key, None)
