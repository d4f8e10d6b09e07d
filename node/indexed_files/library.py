"""Schedules the background work for indexed files, and shares the list of lost ones with the members."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from ...protocol import messages
from ...protocol.links import labeled_encoder
from ..tiers.sweeps import PAUSE_S
from .locator import TIMEOUT_S, FileLocator
from .loss_detector import RENEWAL_S, LossDetector
from .lost_files import LostFiles
from .protector import FileProtector

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from ...protocol.keys import EncoderIdentity
    from ..discovery.node_id import NodeId
    from ..peers.peer_selector import PeerSelector
    from ..peers.reachability import Reachability
    from ..peers.replication.placement import Placement
    from ..peers.roster import Roster
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from .lost_files import LossFile
    from .retention import RetentionRules

# Questions to the members are collected for the first interval, and repeated after the second if one did not respond.
CHECK_INTERVAL_S = 2.0
RETRY_INTERVAL_S = 10.0
# A scan takes about 20 µs per entry on a 2 GHz Xeon, so this pause keeps it under 1% of a core.
SCAN_PAUSE_S_PER_ENTRY = 0.005
SCAN_PAUSE_S_MIN = 10.0
# A growing list of lost files is saved at most this often, which spares SD cards.
SAVE_INTERVAL_S = 5.0


class Library:
    """Owns a node's `protector` and its list of `lost` files."""

    def __init__(
        self,
        *,
        store: TieredStore,
        rules: RetentionRules,
        roster: Roster,
        selector: PeerSelector,
        placement: Placement,
        reachability: Reachability,
        validity: ValidityChecker,
        loss_file: LossFile,
        now: Callable[[], float],
    ) -> None:
        self._locator = FileLocator(
            store=store, rules=rules, roster=roster, selector=selector, reachability=reachability, validity=validity
        )
        self.protector = FileProtector(store, rules, self._locator, selector, placement, validity.order)
        self.lost = LostFiles(now)
        self._detector = LossDetector(self.lost, store, rules, self._locator, validity)
        self._detector.restore(loss_file.saved)
        self._store = store
        self._roster = roster
        self._rings = selector.rings
        self._registry = validity.versions.registry
        self._loss_file = loss_file
        self._now = now
        self._check_at = 0.0
        self._review_at = 0.0
        self._scan_at = 0.0
        self._scanned_at = now()
        self._scanned_versions: tuple[int, ...] = ()
        self._scanned_members = (-1, -1)
        self._saved_at = now()
        self._saved_changes = self._detector.changes
        self._sent_revisions: dict[tuple[NodeId, str], int] = {}  # By the ID and the boot of a member.

    def count_lost(self) -> dict[EncoderIdentity, int]:
        """Return the number of lost files by encoder. Encoders that the cluster has forgotten do not count."""
        counts = {}
        for digest, count in self.lost.counts().items():
            if (encoder := self._registry.get(digest)) is not None:
                counts[encoder] = count
        return counts

    def due_jobs(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        """Return the jobs to start unless they are running. Call this every second once the node has caught up."""
        if not self._store.disk_gate.is_readable:
            return []
        jobs: list[Callable[[], Coroutine[Any, Any, None]]] = []
        has_questions = self.protector.has_doubts or self._detector.has_suspects
        is_unsaved = self._detector.changes != self._saved_changes
        if (has_questions or len(self.lost) or is_unsaved) and self._now() >= self._check_at:
            jobs.append(self._check)
        members = self._roster.membership.version, self._roster.directory.changes
        if members != self._scanned_members:  # A member may have taken the last copy of a file away.
            self._scanned_members = members
            self._scan_at = min(self._scan_at, self._now() + SCAN_PAUSE_S_MIN)
        if self._now() >= self._scan_at:
            jobs.append(self._scan)
        return jobs

    async def close(self) -> None:
        await self._loss_file.save(self._detector.snapshot())

    # Questions to the members

    async def _check(self) -> None:
        is_complete = await self.protector.resolve_doubts()
        is_complete &= await self._detector.confirm_suspects()
        if self._now() >= self._review_at:
            await self._detector.review_losses()
            self._review_at = self._now() + SCAN_PAUSE_S_PER_ENTRY * len(self.lost)
        await self._save_if_due()
        await self._share_losses()
        self._check_at = self._now() + (CHECK_INTERVAL_S if is_complete else RETRY_INTERVAL_S)

    async def _save_if_due(self) -> None:
        """Save the list when it has changed, and now and then so that a power cut does not extend a report."""
        changes = self._detector.changes
        if self._now() >= self._saved_at + (RENEWAL_S if changes == self._saved_changes else SAVE_INTERVAL_S):
            self._saved_at = self._now()
            if await self._loss_file.save(self._detector.snapshot()):
                self._saved_changes = changes

    async def _share_losses(self) -> None:
        """Send each member the losses that this node has detected since last time, or all if the member is new."""
        members = [(member.id, member.boot) for member in self._roster.membership.in_ring()]
        self._sent_revisions = {member: self._sent_revisions.get(member, -1) for member in members}
        behind = [member for member in members if self._sent_revisions[member] < self.lost.revision]
        await asyncio.gather(*(self._send_losses(node, boot) for node, boot in behind))

    async def _send_losses(self, node: NodeId, boot: str) -> None:
        connections = self._roster.connections
        revision = self.lost.revision
        if losses := self.lost.losses(self._sent_revisions[node, boot]):
            connection = await connections.connect(node, TIMEOUT_S) if connections.is_healthy(node) else None
            if connection is None:
                return
            for start in range(0, len(losses), messages.LOSSES_PER_MESSAGE_MAX):
                page = losses[start : start + messages.LOSSES_PER_MESSAGE_MAX]
                if await connection.request(messages.ReportLosses(page, self.lost.sampled_share), TIMEOUT_S) is None:
                    return
        self._sent_revisions[node, boot] = revision

    # The scan

    async def _scan(self) -> None:
        """Compare the labeled entries on this node with the key lists, unless nothing has changed since last time."""
        await self.protector.review_disk()
        members = self._scanned_members
        versions = self._read_versions()
        is_renewal_due = len(self.lost) > 0 and self._now() >= self._scanned_at + RENEWAL_S
        count = 0
        if versions != self._scanned_versions or is_renewal_due:
            self._scanned_at = self._now()
            is_settled = self._locator.is_conclusive and self._rings.is_balanced
            self._scanned_versions = versions if is_settled else ()
            count = await self._check_entries()
        pause_s = SCAN_PAUSE_S_PER_ENTRY * count if members == self._scanned_members else 0.0
        self._scan_at = self._now() + max(SCAN_PAUSE_S_MIN, pause_s)

    def _read_versions(self) -> tuple[int, ...]:
        """Return numbers that change whenever another scan could find something."""
        roster = self._roster
        ignored = self.protector.ignored_doubts + self._detector.ignored_suspects
        peers = map(roster.directory.version_of, roster.membership.in_ring_ids)
        return ignored, roster.journal.flush(), roster.directory.entries, len(roster.known.absent()), *peers

    async def _check_entries(self) -> int:
        """Scan for unprotected files and lost files. Return the number of entries scanned."""
        count = 0
        for encoder in self._registry.known():
            if (labeled := labeled_encoder(encoder)) is None:
                continue
            for keys in self._store.scan_keys(labeled):
                self.protector.check_features(keys)
                count += len(keys)
                await asyncio.sleep(PAUSE_S)
            for keys in self._store.scan_keys(encoder.digest):
                if self._locator.is_conclusive:
                    self._detector.check_labels(keys)
                count += len(keys)
                await asyncio.sleep(PAUSE_S)
        return count
