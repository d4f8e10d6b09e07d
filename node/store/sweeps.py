"""Bulk deletes that take effect immediately and do their work in slices.

A sweep has a rule that selects entries. From the moment the sweep starts, every read checks the rule and treats the
selected entries as absent. A background task deletes them, and the rule is then discarded.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...common.tasks import TaskSet
from ...protocol.keys import DIGEST_BYTES

if TYPE_CHECKING:
    from ...protocol.payload import Label
    from .tier import LabelFilter

SLICE_KEYS = 128
BATCH_COST_KEYS = 16  # Even an empty batch has taken time to scan.
PAUSE_S = 0.004  # About as long as a slice, so that requests and the disk threads get half of the time.
SWEEPS_MAX = 64  # Beyond this, the oldest sweep finishes without yielding.
EXEMPT_MAX = 65_536  # Beyond this, new entries that a rule selects are refused until its sweep ends.


@dataclass(slots=True, eq=False)
class Sweep:
    """One bulk delete. It applies to the entries that exist when it starts."""

    rule: Callable[[bytes, Label], bool] = lambda key, label: True
    encoders: frozenset[bytes] | None = None
    """Limits the sweep to these encoder digests."""
    prefilter: LabelFilter | None = None
    """A vectorized test that passes at least the entries that `rule` selects, to speed up the scan."""
    reason: str = "forgotten"
    is_memory_pending: bool = True
    """Whether the memory tier has yet to be swept. Pass False to scan only the disk."""
    scans_disk: bool = True
    hides_shared_memory: bool = True
    """Whether clients, which cannot check the rule, must use the socket until the memory tier has been swept."""
    must_finish: bool = False
    """Whether shutdown waits for the sweep, because the next process would not repeat it."""
    exempt: set[bytes] = field(default_factory=set)
    """Keys that the rule selects, but that were stored after the sweep started."""
    on_done: Callable[[int], None] = lambda dropped: None
    dropped: int = 0
    done: asyncio.Event = field(default_factory=asyncio.Event)

    def selects(self, key: bytes, label: Label) -> bool:
        is_in_scope = self.encoders is None or key[DIGEST_BYTES:] in self.encoders
        return is_in_scope and key not in self.exempt and self.rule(key, label)


class SweepRunner:
    """Runs a store's sweeps in turn, one slice at a time."""

    def __init__(self, wait_for_disk: Callable[[], Awaitable[None]]) -> None:
        self.active: dict[Sweep, Iterator[int]] = {}
        self._wait_for_disk = wait_for_disk
        self._tasks: TaskSet[None] = TaskSet()
        self._turn = asyncio.Lock()

    def start(self, sweep: Sweep, steps: Iterator[int]) -> None:
        """Run the first slice of `steps` now and the rest in the background. Each step yields its number of keys."""
        if len(self.active) >= SWEEPS_MAX:
            self._advance(next(iter(self.active)), math.inf)
        self.active[sweep] = steps
        self._advance(sweep, SLICE_KEYS)
        if sweep in self.active:
            self._tasks.start(self._run(sweep))

    def hides(self, key: bytes, label: Label) -> bool:
        """Return whether a stored entry is waiting to be deleted."""
        return any(sweep.selects(key, label) for sweep in self.active)

    def try_exempt(self, key: bytes, label: Label) -> bool:
        """Protect a new entry from the running sweeps, or return False if one of them has no room for it.

        The caller must have deleted any hidden predecessor.
        """
        selecting = [sweep for sweep in self.active if sweep.selects(key, label)]
        if any(len(sweep.exempt) >= EXEMPT_MAX for sweep in selecting):
            return False
        for sweep in selecting:
            sweep.exempt.add(key)
        return True

    async def wait(self) -> None:
        """Wait until no sweep is running."""
        while self.active:
            await next(iter(self.active)).done.wait()

    async def close(self) -> None:
        """Complete the sweeps that must finish, and abandon the others."""
        for sweep in [sweep for sweep in self.active if sweep.must_finish]:
            await sweep.done.wait()
        await self._tasks.close()

    async def _run(self, sweep: Sweep) -> None:
        while sweep in self.active:
            if not sweep.is_memory_pending:
                await self._wait_for_disk()  # Outside the lock, so that a slow disk does not delay sweeps of memory.
            async with self._turn:
                await asyncio.sleep(PAUSE_S)
                self._advance(sweep, SLICE_KEYS)

    def _advance(self, sweep: Sweep, budget_keys: float) -> None:
        for keys in self.active.get(sweep, ()):
            budget_keys -= max(keys, BATCH_COST_KEYS)
            if budget_keys <= 0:
                return
        if self.active.pop(sweep, None) is not None:
            sweep.done.set()
            sweep.on_done(sweep.dropped)
