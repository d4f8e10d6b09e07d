"""Remembers which client requests have reached this node, so that a repeated one takes effect only once."""

from __future__ import annotations

from array import array
from collections import OrderedDict, deque
from collections.abc import Sequence

from ...protocol.fences import Fence

# A client repeats a write after 3 s. If the original is forgotten, it gets a new stamp.
REQUESTS_MAX = 16_384
BATCHED_NAMES_MAX = 262_144  # These take 2 MB, and last for over ten seconds of a bulk load.
INTERRUPTED_MAX = 1024  # A request that is forgotten starts again with its first try.
_BATCH_OVERHEAD = 48  # The memory that a batch takes, in units of a name.


class RecentRequests:
    """Maps a request ID and a name to the dot of its write, for at least the last `REQUESTS_MAX / 2` single ones."""

    def __init__(self) -> None:
        self._newer: dict[int, int] = {}  # A negative dot is a first try that lost.
        self._older: dict[int, int] = {}
        self._batches: OrderedDict[int, list[tuple[int, array[int]]]] = OrderedDict()  # Dots and hashed names.
        self._batched_names = 0
        self._interrupted: deque[int] = deque(maxlen=INTERRUPTED_MAX)

    def add(self, request: int, name: bytes, dot: int, *, has_won: bool = True) -> None:
        """Record a write. One that has not won counts only if it is its coordinator's second try, which is final."""
        key = hash((request, name))
        if not has_won and not 0 < abs(known := self._newer.get(key) or self._older.get(key, 0)) < dot:
            dot = known or -dot
        if len(self._newer) >= REQUESTS_MAX // 2:
            self._newer, self._older = {}, self._newer
        self._newer[key] = dot

    def add_batch(self, request: int, names: Sequence[bytes], dot: int) -> None:
        """Record a write that has won `names`. This is compact, so that a bulk load displaces no other request."""
        parts = self._batches.setdefault(request, [])
        added = set(map(hash, names))
        for earlier_dot, hashes in parts:  # An overwrite reaches a replica in two messages that overlap.
            if earlier_dot == dot:
                added.difference_update(hashes)
        parts.append((dot, array("q", added)))
        self._batched_names += len(added) + _BATCH_OVERHEAD
        while self._batched_names > BATCHED_NAMES_MAX:
            _, oldest = self._batches.popitem(last=False)
            self._batched_names -= sum(len(hashes) + _BATCH_OVERHEAD for _, hashes in oldest)

    def find(self, fence: Fence | None, names: Sequence[bytes]) -> dict[bytes, int]:
        """Return the dot of each of `names` that an earlier attempt at the request of `fence` has written."""
        # Without a floor, the client has abandoned no attempt. It may still repeat a batch that was stored in part.
        if fence is None or not (fence.floor or fence.request in self._batches):
            return {}
        batches = [(dot, set(hashes)) for dot, hashes in self._batches.get(fence.request, ())]
        found = {}
        for name in names:
            single = self._newer.get(key := hash((fence.request, name))) or self._older.get(key, 0)
            if (highest := max([single, *(dot for dot, hashes in batches if hash(name) in hashes)])) > 0:
                found[name] = highest
        return found

    def record_interruption(self, request: int, names: Sequence[bytes]) -> None:
        """Record that this node has the responses to a first try at `names`, but the fence allowed no second one."""
        self._interrupted.append(hash((request, *names)))

    def was_interrupted(self, request: int, names: Sequence[bytes]) -> bool:
        return bool(self._interrupted) and hash((request, *names)) in self._interrupted

    def discard(self, request: int, names: Sequence[bytes]) -> None:
        """Forget that `request` has written `names`."""
        for name in names:
            self._newer.pop(key := hash((request, name)), None)
            self._older.pop(key, None)
        discarded = set(map(hash, names))
        for _, hashes in self._batches.get(request, ()):
            hashes[:] = array("q", (0 if each in discarded else each for each in hashes))
