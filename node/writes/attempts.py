"""Decides which stamps a client's write is sent with. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from ...protocol.fences import Fence, FenceExpired
from ..ordering.ordered_write import UNCHAINED, OrderedWrite
from ..ordering.stamps import UNKNOWN_WRITER, WRITER_BITS, WRITER_MASK

if TYPE_CHECKING:
    from ...protocol.messages import Applied
    from ..ordering.write_order import WriteOrder
    from .recent_requests import RecentRequests

ATTEMPTS = 2


class WriteAttempts:
    """Yields the writes to deliver for one request. Pass the responses to each of them to `observe`.

    A write has *lost* if a member responds with a higher stamp for one of its names. That stamp may belong to an
    earlier write that this node has missed, so the write is tried once more with a higher stamp. A put is tried again
    only for the keys that lost, whereas a delete is repeated as a whole.

    If the client repeats a request that has already taken effect, the write keeps its original stamp. With a new stamp,
    it would undo the writes that other clients have made in between.
    """

    def __init__(
        self,
        order: WriteOrder,
        requests: RecentRequests,
        wall: Callable[[], float],
        names: Sequence[bytes],
        fence: Fence | None,
        deleted_by: str | None = None,
        *,
        is_conditional: bool = False,
        stamp: int | None = None,
    ) -> None:
        """Prepare a put, or a delete if `deleted_by` is set.

        A write that loses to a newer one is normally retried with a higher stamp. It is not retried if
        `is_conditional` is true, or if the caller has fixed its `stamp`.
        """
        self._stamp = stamp
        self._attempts_max = 1 if is_conditional else ATTEMPTS
        self._order = order
        self._requests = requests
        self._wall = wall
        self._names = names
        self._fence = fence
        self._deleted_by = deleted_by
        self._lost: Sequence[bytes] = ()

    def __iter__(self) -> Iterator[OrderedWrite]:
        """Yield each try. Raises `FenceExpired` if the client may have abandoned the write."""
        order, names, fence, by = self._order, self._names, self._fence, self._deleted_by
        # A writer's stamps must ascend, so a backdated write cannot use this process's writer ID.
        if self._stamp is not None:
            order.stamps.check(fence, self._wall())
            yield OrderedWrite(names, self._stamp, UNCHAINED, by, UNKNOWN_WRITER)
            return
        if fence and (dots := self._requests.find(fence, names if by is None else names[:1])):
            order.stamps.check(fence, self._wall())
            for dot in sorted(set(dots.values())):
                repeated = names if by is not None else [name for name in dots if dots[name] == dot]
                yield OrderedWrite(repeated, dot >> WRITER_BITS, UNCHAINED, by, dot & WRITER_MASK, fence.request)
            names = () if by is not None else [name for name in names if name not in dots]
        # A repeated request continues with its second try. Otherwise, it would never finish on a slow link:
        #   1. The first try takes longer than the fence allows, and a member reports a higher stamp.
        #   2. The client repeats the request with a new fence, and the same happens again.
        # See `test_write_finishes_although_each_try_outlasts_its_fence`.
        attempts = int(fence is not None and self._requests.was_interrupted(fence.request, names))
        write = None
        while names and attempts < self._attempts_max:
            try:
                write = order.issue(names, self._wall(), by, fence)
            except FenceExpired:
                if write is not None:
                    # That try has lost, so the client's repeat must not reuse its stamp.
                    self._requests.discard(write.request, names)
                    if attempts:
                        self._requests.record_interruption(write.request, names)
                raise
            yield write
            if not (names := self._lost):
                return
            # If another writer has used the same stamp, both values are superseded and the key has none. Such a tie
            # does not count as a try. After the last try of a put, only the tied keys are written again.
            tied = [name for name in names if order.tombstones.get(name) == write.stamp + 1]
            attempts += not tied
            if tied and by is None and attempts == self._attempts_max - 1:
                names = tied

    def observe(self, write: OrderedWrite, responses: Sequence[Applied | None]) -> Sequence[bytes]:
        """Advance the clock past all responses, and return the names for which `write` has lost."""
        self._lost = ()
        if overtaken := write.overtaken_in(responses):
            self._order.observe(max(each.stamp for each in responses if each is not None))
            self._lost = [name for name in write.names if name in overtaken]
        return self._lost


def has_saved(responses: Iterable[Applied | None]) -> bool:
    """Return whether some member has saved all of a write."""
    return any(each and each.stamp and each.is_saved for each in responses)
