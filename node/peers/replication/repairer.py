"""Anti-entropy: compares this node's keys with the members' key lists, and sends each replica what it lacks.

A *gap* is a key that this node holds and that one of its replicas does not list. Its cause does not matter. The first
holder on the ring closes it, and the others take over if it persists. `list_changes.py` chooses the keys to compare.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ....protocol.fingerprints import fingerprint
from ....protocol.messages import KEYS_MAX
from ...tiers.tier import in_batches
from .list_changes import ListChanges
from .pacer import rest_s

if TYPE_CHECKING:
    from ...directory.directory import Directory
    from ...discovery.node_id import NodeId
    from ...ring.ring import Ring
    from ...tiers.tiered_store import TieredStore
    from ..peer_selector import PeerSelector
    from .copier import Copier

# Passes are far enough apart for a new copy to appear in its key list, which takes up to 2 s per member.
INTERVAL_S_PER_MEMBER = 2.0
INTERVAL_MIN_S = 5.0
INTERVAL_MAX_S = 30.0
# The other holders wait for as long as the first one has closed a gap within this time.
TAKEOVER_S = 20.0
# A member whose key list is not tracked is asked about all of its keys at most this often.
UNTRACKED_INTERVAL_S = 600.0


@dataclass(slots=True)
class _Wait:
    """The gaps of one replica that are left to other holders: their lowest number so far, and when it was reached."""

    gaps: int
    since: float
    is_over: bool = False


class Repairer:
    """Closes the gaps of one node's entries while the ring is stable. `Rebalancer` runs its passes."""

    def __init__(
        self,
        selector: PeerSelector,
        store: TieredStore,
        directory: Directory,
        copier: Copier,
        hints_max: int,
        now: Callable[[], float],
    ) -> None:
        self.gaps: Counter[NodeId] = Counter()
        """How many copies each replica was last known to lack, among those that it could accept."""
        self._me = selector.me
        self._rings = selector.rings
        self._peers = selector.peers
        self._store = store
        self._directory = directory
        self._copier = copier
        self._now = now
        self._changes = ListChanges(hints_max)
        self._unlisted: list[tuple[NodeId, int]] = []  # The fingerprints that members have dropped since the last pass.
        self._waits: dict[NodeId, _Wait] = {}
        self._pass_at = 0.0
        self._untracked_at = 0.0
        self._seen_lists = (0, 0)
        self._seen_lost_hints = 0
        self._seen_protected_bytes = 0
        directory.journal.addition_listeners.append(self._on_added)
        directory.removal_listeners.append(self._on_unlisted)

    @property
    def is_done(self) -> bool:
        """Whether every change to the key lists has been compared, and no gap remains to be closed."""
        if any(each.refusals.retry_at < math.inf for each in self._copier.receivers.values()):
            return False
        return not (self._changes.has_keys or self._changes.needs_scan or self._unlisted)

    # -- what to compare ----------------------------------------------------------------------------------------

    def compare_all(self) -> None:
        self._changes.add_all()

    def on_reconnected(self, node: NodeId) -> None:
        """Look for the gaps of `node`, which were ignored while it was unreachable."""
        self._copier.receivers[node].failing_since = math.inf
        self.reconsider(node)

    def reconsider(self, node: NodeId) -> None:
        """Compare all keys with the key list of `node`, or ask it about each if its list is not tracked."""
        if self._directory.has_complete_list(node):
            self.compare_all()
        else:
            self._rings.request_repair(node)

    def _on_added(self, key: bytes) -> None:
        if self._peers.peer_ids():  # Otherwise, the next member starts a comparison of all keys.
            self._changes.add_key(key)

    def _on_unlisted(self, node: NodeId, fingerprints: Sequence[int]) -> None:
        is_full = self._copier.receivers[node].is_full
        if is_full and not self._count_protected_bytes():
            return
        if len(self._unlisted) + len(fingerprints) > self._changes.hints_max:
            self._changes.add_all(is_urgent=not is_full)
        else:
            self._unlisted += [(node, each) for each in fingerprints]

    def _count_protected_bytes(self) -> int:
        return 0 if self._store.disk is None else self._store.disk.tier.protected_bytes

    def poll(self) -> bool:
        """Return whether a pass is due. Call this every second."""
        now = self._now()
        if now < self._pass_at:
            return False
        self._schedule_pass()
        self._directory.journal.flush()
        lists = self._directory.changes, self._directory.journal.listings
        if lists != self._seen_lists:
            self._seen_lists = lists
            self.compare_all()
        protected_bytes = self._count_protected_bytes()
        for receiver in self._copier.receivers.values():
            if now >= receiver.refusals.retry_at:
                receiver.refusals.allow_retries()
                self.compare_all()
            if receiver.is_full and protected_bytes != self._seen_protected_bytes:
                self._changes.add_all(is_urgent=False)  # An entry that it had no room for may now be an indexed file.
        self._seen_protected_bytes = protected_bytes
        if self._changes.lost_hints != self._seen_lost_hints and now >= self._untracked_at:
            self._seen_lost_hints = self._changes.lost_hints
            self._untracked_at = now + UNTRACKED_INTERVAL_S
            for node in self._peers.peer_ids():
                if not self._directory.has_complete_list(node):
                    self._rings.request_repair(node)
        return self._changes.has_keys or bool(self._unlisted) or self._is_scan_due()

    def _schedule_pass(self) -> None:
        interval_s = INTERVAL_S_PER_MEMBER * (len(self._rings.ring().nodes) - 1)
        self._pass_at = self._now() + min(max(INTERVAL_MIN_S, interval_s), INTERVAL_MAX_S)

    def _is_scan_due(self) -> bool:
        return self._changes.is_scan_due(self._now(), len(self._directory.journal))

    async def _review_unlisted(self, replicas: int) -> None:
        """Request a scan for the unlisted keys that this node still holds. Most were deleted, or were spare copies."""
        while self._unlisted:
            batch = self._unlisted[-KEYS_MAX:]
            del self._unlisted[-KEYS_MAX:]
            for node, unlisted in batch:
                if not self._directory.journal.is_listed(unlisted):
                    continue
                holders = self._directory.holders_of_fingerprint(unlisted)
                if node not in holders:
                    is_urgent = 1 + len(holders) < replicas and not self._copier.receivers[node].is_full
                    self._changes.add_fingerprints([unlisted], is_urgent=is_urgent)
            await asyncio.sleep(0)

    def _select_keys(self) -> Iterator[tuple[list[bytes], bool]]:
        """Yield the keys of this pass in small batches, each with whether it consists of hints."""
        hinted = self._changes.take_keys()
        for keys in in_batches(list(hinted)):
            yield keys, True
        if not self._is_scan_due():
            return
        wanted = self._changes.take_scan(self._now())
        for keys in self._store.scan_keys() if len(self._rings.ring().nodes) > 1 else ():
            if wanted is not None:
                keys = [key for key in keys if fingerprint(key) in wanted]
            yield [key for key in keys if key not in hinted and not self._changes.is_pending(key)], False

    # -- a pass -------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Compare the keys that are due, and send the missing copies. A change of the members ends the pass."""
        is_complete = False
        try:
            is_complete = await self._close_gaps(self._rings.ring())
        finally:
            self._schedule_pass()
            if not is_complete:
                self.compare_all()

    async def _close_gaps(self, ring: Ring) -> bool:
        self._copier.begin_pass(ring.nodes)
        await self._review_unlisted(ring.replicas)
        plan: dict[NodeId, list[bytes]] = defaultdict(list)
        failed: Counter[NodeId] = Counter()
        left_to_others: Counter[NodeId] = Counter()
        for keys, is_hinted in self._select_keys():
            if not self._rings.is_balanced:
                return False
            started = self._now()
            for key, node in self._find_gaps(keys, ring, includes_untracked=is_hinted):
                if self._directory.has_complete_list(node):
                    self._changes.repeat_key(key)  # Only the key list confirms that the copy has lasted.
                    if not self._is_first_holder(key, ring):
                        left_to_others[node] += 1
                        if node not in self._waits or not self._waits[node].is_over:
                            continue
                plan[node].append(key)
            await asyncio.sleep(rest_s(self._now() - started))
            if sum(map(len, plan.values())) >= KEYS_MAX:  # Fewer keys would not fill the messages.
                await self._send(plan, failed)
        await self._send(plan, failed)
        self._update_waits(left_to_others)
        self.gaps = failed
        for node, receiver in self._copier.receivers.items():
            if node not in failed:
                receiver.failing_since = math.inf
        return True

    def _find_gaps(self, keys: list[bytes], ring: Ring, *, includes_untracked: bool) -> Iterator[tuple[bytes, NodeId]]:
        """Yield each of `keys` with each reachable replica that does not list it and may accept it."""
        for key in keys:
            for node in ring.holders(key):
                if node == self._me or self._directory.lists(node, key) or self._peers.is_unreachable(node):
                    continue
                is_comparable = includes_untracked or self._directory.has_complete_list(node)
                if is_comparable and self._copier.may_accept(node, key) and key in self._store:
                    yield key, node

    def _is_first_holder(self, key: bytes, ring: Ring) -> bool:
        for node in ring.walk(key):
            if node == self._me:
                break
            if self._directory.lists(node, key):
                return False
        return True

    async def _send(self, plan: dict[NodeId, list[bytes]], failed: Counter[NodeId]) -> None:
        """Send each node its keys, empty `plan`, and count the transfers that must be repeated in `failed`."""
        for node, keys in plan.items():
            self.gaps[node] = max(self.gaps[node], len(keys))
            if not await self._copier.copy(node, keys, lambda: self._rings.is_balanced):
                failed[node] += len(keys)
                for key in keys:
                    self._changes.repeat_key(key)
        plan.clear()

    def _update_waits(self, left_to_others: Counter[NodeId]) -> None:
        """Take over the gaps of a replica once their number has stopped falling."""
        now = self._now()
        waits = {}
        for node, gaps in left_to_others.items():
            wait = waits[node] = self._waits.get(node) or _Wait(gaps, now)
            if gaps < wait.gaps:
                wait.gaps = gaps
                wait.since = now
            wait.is_over |= now - wait.since >= TAKEOVER_S
        self._waits = waits
