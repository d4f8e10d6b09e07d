"""Remembers which client requests have reached this node, so that a repeated one takes effect only once."""

from __future__ import annotations

from ...protocol.fences import Fence

REQUESTS_MAX = 16_384  # A client repeats a write after 3 s. If the original is forgotten, it gets a new stamp.


class RecentRequests:
    """Maps a request ID and a name to the dot of its write, for at least the last `REQUESTS_MAX / 2` of them."""

    def __init__(self) -> None:
        self._newer: dict[int, int] = {}
        self._older: dict[int, int] = {}

    def add(self, request: int, name: bytes, dot: int) -> None:
        if len(self._newer) >= REQUESTS_MAX // 2:
            self._newer, self._older = {}, self._newer
        self._newer[hash((request, name))] = dot

    def find(self, fence: Fence | None, name: bytes) -> int | None:
        """Return the dot of an earlier attempt at the request of `fence`, if there was one."""
        if fence is None or not fence.floor:  # Its client has never abandoned an attempt.
            return None
        return self._newer.get(key := hash((fence.request, name))) or self._older.get(key)

    def discard(self, request: int, name: bytes) -> None:
        self._newer.pop(key := hash((request, name)), None)
        self._older.pop(key, None)
