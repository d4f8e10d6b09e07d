"""Remembers which client requests have reached this node, so that a repeated one takes effect only once.

1. A client's put takes effect, but the response is lost.
2. Another client overwrites the key.
3. The first client repeats its request. With a new stamp, its value would replace the later one.

`WriteAttempts` therefore looks up the request here, and delivers a repeat with the dot of the original.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict, deque
from collections.abc import Sequence

from ...protocol.fences import Fence

# A client repeats a write after 3 s without a response. If the original has been forgotten by then, the repeat gets a
# new stamp, and so takes effect a second time.
REQUESTS_MAX = 16_384
BATCHED_NAMES_MAX = 262_144  # These take 2 MB, and last for over ten seconds of a bulk load.
INTERRUPTED_MAX = 1024  # A request that is forgotten starts again with its first try.
_BATCH_OVERHEAD = 48  # The memory that a batch takes, in units of a name.


class RecentRequests:
    """Maps a request ID and a name to the dot of its write, for at least the last `REQUESTS_MAX / 2` single ones."""

    def __init__(self) -> None:
        # Dots by the hash of a request ID and a name. When `_newer` is full, it replaces `_older`. A dot is stored
        # negated if the write was its coordinator's first try and another write may have superseded it. `find` ignores
        # such a dot, because a repeat with that stamp would be acknowledged without ever taking effect.
        self._newer: dict[int, int] = {}
        self._older: dict[int, int] = {}
        # By request ID, the dot of each batch with the hashes of its names.
        self._batches: OrderedDict[int, list[tuple[int, array[int]]]] = OrderedDict()
        self._batched_names = 0
        self._interrupted: deque[int] = deque(maxlen=INTERRUPTED_MAX)

    def add(self, request: int, name: bytes, dot: int, *, has_won: bool = True) -> None:
        """Record that `request` has written `name` with `dot`.

        `has_won` is false if this node knows of a write that may supersede this one. The coordinator then tries once
        more with a higher stamp, so a repeat of the request must not reuse the first try's dot. If a lower dot is
        already on record, this write is that second try. Its outcome is final, so its dot is reused even if it lost.
        """
        key = hash((request, name))
        if not has_won and not 0 < abs(known := self._newer.get(key) or self._older.get(key, 0)) < dot:
            dot = known or -dot
        if len(self._newer) >= REQUESTS_MAX // 2:
            self._newer, self._older = {}, self._newer
        self._newer[key] = dot

    def add_batch(self, request: int, names: Sequence[bytes], dot: int) -> None:
        """Record that `request` has written `names` with `dot`, and that no known write supersedes it for them.

        Batches have a compact table of their own, so that a bulk load does not evict the records of single writes.
        """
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
        # A fence has a floor only once its client has given up on some attempt. Without one, no attempt can have taken
        # effect unknown to the client. It may still repeat a batch that was stored only in part.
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
        """Record that the first try at `names` has lost, and that the fence expired before the second try.

        When the client repeats the request, `WriteAttempts` continues with the second try.
        """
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
