"""LIRS, which retains entries with short reuse distances and passes the rest through a small queue."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, cast

from ..policy import NO_HINTS, EvictionHints, Key
from .sized_queue import SizedQueue

# The fraction of the capacity for HIR entries (Lhirs in section 3.2 of the paper).
HIR_SHARE = 0.01

# The total size of the ghosts, as a multiple of the capacity. The paper sets no bound, and 1 matches the hit ratios of
# libCacheSim. Other bounds differ by up to 3 points either way, and none is best on all traces.
GHOST_CAPACITIES = 1.0


class LIRS(Generic[Key]):
    """The low inter-reference recency set policy. Operations take amortized O(1) time.

    An entry's inter-reference recency is the number of other entries accessed between its last two accesses. Entries
    with a low value (LIR) get almost all the capacity. The rest (HIR), including new entries, pass through a small FIFO
    queue.

    The stack orders keys by recency, down to the oldest LIR entry. A HIR key accessed while on the stack has a shorter
    reuse distance than that entry, so the two swap status. This also applies to evicted HIR keys, which stay on the
    stack as ghosts. Keys below the oldest LIR entry cannot be promoted and are pruned.

    See S. Jiang, X. Zhang, "LIRS: an efficient low inter-reference recency set replacement policy to improve buffer
    cache performance", SIGMETRICS 2002, section 3. This version bounds the ghosts, dropping the oldest first, and
    counts sizes instead of blocks.
    """

    def __init__(self, capacity: int, hir_share: float = HIR_SHARE, ghost_capacities: float = GHOST_CAPACITIES) -> None:
        self._hir_share = hir_share
        self._ghost_capacities = ghost_capacities
        # Oldest first. Values are sizes for LIR keys and 0 for others.
        self._stack: OrderedDict[Key, int] = OrderedDict()
        self._lir_count = 0
        self._lir_size = 0
        self._hir: SizedQueue[Key] = SizedQueue()
        self._ghosts: SizedQueue[Key] = SizedQueue()  # Every ghost is also on the stack.
        self.resize(capacity)

    def __len__(self) -> int:
        return self._lir_count + len(self._hir)

    def __contains__(self, key: object) -> bool:
        return key in self._hir or self._stack.get(cast(Key, key), 0) > 0

    def hit(self, key: Key) -> None:
        """Move `key` to the top of the stack, promoting a HIR key that was already on it to LIR."""
        stack = self._stack
        on_stack = stack.get(key)
        if on_stack:
            stack.move_to_end(key)
            if not stack[next(iter(stack))]:
                self._prune()
        elif on_stack is not None:
            self._promote(key, self._hir.remove(key))
        else:
            stack[key] = 0
            self._hir.move_to_end(key)
            self._prune()

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key` as LIR if there is space or it has a ghost, and otherwise as HIR."""
        if key in self._ghosts:
            self._ghosts.remove(key)
            self._promote(key, size)
        elif self._lir_size + size <= self._lir_max:
            self._promote(key, size)
        else:
            self._stack[key] = 0
            self._hir.push(key, size)
            self._prune()  # Without any LIR entry, the stack must stay empty.

    def evict(self) -> Key:
        """Evict and return the oldest HIR key. If it is on the stack, it remains there as a ghost."""
        if not self._hir:
            self._demote()
        key, size = self._hir.pop()
        if key in self._stack:
            self._ghosts.push(key, size)
            self._trim_ghosts()
        return key

    def remove(self, key: Key) -> None:
        """Remove `key` without leaving a ghost."""
        size = self._stack.pop(key, 0)
        if size:
            self._lir_count -= 1
            self._lir_size -= size
        else:
            self._hir.remove(key)
        self._prune()

    def resize(self, capacity: int) -> None:
        """Recompute the limits, demoting the oldest LIR entries and dropping the oldest ghosts as needed."""
        self._lir_max = capacity - max(1, int(self._hir_share * capacity))
        self._ghost_max = self._ghost_capacities * capacity
        self._trim_lir()
        self._trim_ghosts()

    def check(self) -> None:
        """Assert that each key is in the right queues, and that the stack ends in a LIR entry."""
        lir = {key: size for key, size in self._stack.items() if size}
        assert len(lir) == self._lir_count
        assert not lir.keys() & {*self._hir, *self._ghosts}
        assert not {*self._hir} & {*self._ghosts}
        assert {*self._ghosts} <= self._stack.keys()
        assert self._stack.keys() <= lir.keys() | {*self._hir, *self._ghosts}
        assert not self._stack or self._stack[next(iter(self._stack))]
        assert self._lir_size == sum(lir.values())
        assert self._lir_size <= self._lir_max or self._lir_count == 1
        assert self._ghosts.size <= self._ghost_max
        self._hir.check()
        self._ghosts.check()

    def _promote(self, key: Key, size: int) -> None:
        """Make `key` the newest LIR entry, demoting older ones as needed."""
        self._stack[key] = size
        self._stack.move_to_end(key)
        self._lir_count += 1
        self._lir_size += size
        self._trim_lir()
        self._prune()

    def _trim_lir(self) -> None:
        """Demote the oldest LIR entries until the rest fit within their limit."""
        while self._lir_size > self._lir_max and self._lir_count > 1:
            self._demote()

    def _trim_ghosts(self) -> None:
        """Drop the oldest ghosts until the rest fit within their limit."""
        while self._ghosts.size > self._ghost_max:
            del self._stack[self._ghosts.pop()[0]]

    def _demote(self) -> None:
        """Turn the oldest LIR entry into the newest HIR one."""
        key, size = self._stack.popitem(False)
        self._lir_count -= 1
        self._lir_size -= size
        self._hir.push(key, size)
        self._prune()

    def _prune(self) -> None:
        """Remove keys that are not LIR from the bottom of the stack."""
        stack = self._stack
        while stack:
            key = next(iter(stack))
            if stack[key]:
                return
            del stack[key]
            if key in self._ghosts:
                self._ghosts.remove(key)
