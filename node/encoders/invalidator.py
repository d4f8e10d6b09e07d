"""Invalidates an encoder's features on all members, by making another version current or by clearing them."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from ...compat import aio
from ...protocol import messages
from ...protocol.links import with_derived
from ..catalog.version_table import InvalidationResult
from ..validity.tombstone_names import EVERY_IMAGE, clear_name
from ..writes.errors import NotSaved

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ...protocol.fences import Fence
    from ...protocol.keys import EncoderIdentity
    from ..catalog.version_table import VersionRecord
    from ..catalog.versions import Versions
    from ..members.roster import Roster
    from ..persistent_state import PersistentState
    from ..placement.cloud_repair import CloudRepair
    from ..store.tiered_store import TieredStore
    from ..validity.sweeper import Sweeper
    from ..writes.coordinator import WriteCoordinator
    from ..writes.sender import WriteSender
    from .manager import EncoderManager
    from .survey import EncoderSurvey


BROADCAST_TIMEOUT_S = 2.0
ERASURE_WAIT_S = 10.0  # Well within the clients' default timeout.

_log = logging.getLogger(__name__)


class Invalidator:
    """Changes an encoder's current version cluster-wide and drops the features of its other versions."""

    def __init__(
        self,
        encoders: EncoderManager,
        *,
        versions: Versions,
        store: TieredStore,
        roster: Roster,
        uses: EncoderSurvey,
        sweep: Sweeper,
        persistence: PersistentState,
        cloud: CloudRepair | None,
        writes: WriteCoordinator,
        sender: WriteSender,
    ) -> None:
        self._encoders = encoders
        self._versions = versions
        self._store = store
        self._roster = roster
        self._connections = roster.connections
        self._gossip = roster.gossip
        self._sweep = sweep
        self._persistence = persistence
        self._cloud = cloud
        self._writes = writes
        self._sender = sender
        self._uses = uses
        self._checked: set[tuple[int, bytes]] = set()  # (pending version's counter, encoder) pairs already checked

    async def clear(self, name: str, *, by: str = "", fence: Fence | None = None) -> int:
        """Delete the features, links and thumbnails of all versions of encoder `name` across the cluster.

        `by` names the user in logs. Returns the number of copies dropped, or raises as `delete` does.
        """
        self._writes.check_fence(fence)
        _log.info("clearing %s, requested by %s", name, by or "an unknown user")
        known = dict.fromkeys([*self._versions.registry.known(), *(await self._store.encoders_in_cloud() or ())])
        encoders = [each for encoder in known if encoder.name == name for each in with_derived(encoder)]
        names = [clear_name(each) for each in dict.fromkeys([name, *(encoder.name for encoder in encoders)])]
        if not self._writes.has_older_members:  # They would keep the tombstones that these make unnecessary.
            names += [EVERY_IMAGE + encoder.digest for encoder in encoders]
        dropped = await self._writes.delete(names, by, fence=fence) or 0
        if self._cloud is not None:
            self._cloud.resume()
        digests = [encoder.digest for encoder in encoders][: messages.KEYS_MAX]
        _, is_synced = await asyncio.gather(self._sender.clear_legacy(digests), self._persistence.save_writes())
        if not is_synced and not self._connections.nodes():
            raise NotSaved("clear", self._persistence.write_error)
        with suppress(TimeoutError):  # The encoder keeps its dimension until its last entry has been deleted.
            async with aio.timeout(ERASURE_WAIT_S):
                await self._store.sweeps.wait_until_erased()
        return dropped

    # -- current versions -------------------------------------------------------------------------------------------

    async def invalidate(
        self, name: str, version: str, *, immediately: bool = False, by: str = "", fence: Fence | None = None
    ) -> InvalidationResult:
        """Make `version` of encoder `name` current on every member. `by` names the requester in logs.

        If nodes run the encoder but not that version yet, the version stays pending until one does. Set `immediately`
        to skip that wait.

        A fingerprint suffix in `version` selects one of several encoders with the same name and version. The features
        of the others are dropped too.

        Raises:
            FenceExpired: If the client may have abandoned the request.
            NotSaved: If a restart could undo the change.
        """
        if not self._versions.registry.has_name(name):
            # A local encoder that is still loading would be mistaken for a user-declared one.
            await self._encoders.local.identify(name, is_patient=True)
        matches = self._versions.registry.find(name, version)
        version = matches[0].version if matches else version
        is_ready = immediately or await self._is_ready_for(name, version)
        table, request = self._versions.table, fence.request if fence else 0
        table.check_change(name, version, is_pending=not is_ready)
        counter = self._writes.stamp_invalidation(table.highest_counter(), fence)
        if not is_ready:
            if counter is not None:
                table.make_pending(name, version, by, counter)
            _log.info("%s will be current when a node runs it, requested by %s", f"{name}@{version}", by)
            await self._publish(messages.State([], [], [], self._gossip.pending_versions(), request))
            running = [
                encoder
                for encoder in self._versions.registry.node_encoders(name)
                if self._versions.table.is_current(encoder)
            ]
            still_serving = {
                self._versions.registry.display_name(encoder): self._store.count_of(encoder.digest)
                for encoder in running
            }
            return InvalidationResult(version, is_current=False, still_serving=still_serving)
        others = [known for known in self._versions.registry.find(name, version) if known not in matches]
        if counter is None and table.current_version(name) is not None:  # A later invalidation may have followed.
            others = []
        else:
            table.make_current(name, version, by, counter or 0)
        dropped = await self._apply_current(name, request)
        if others := [each for other in others for each in with_derived(other)]:
            if self._cloud is not None:
                self._cloud.remove_encoders(others)
            digests = [other.digest for other in others]
            try:
                removed, _ = await asyncio.gather(  # Peers must not keep serving these during a long local sweep.
                    self._store.sweeps.remove_encoder(*digests),
                    self._connections.broadcast(messages.Drop([], digests), BROADCAST_TIMEOUT_S),
                )
            except OSError:
                raise NotSaved("invalidation", None) from None
            dropped += removed
        return InvalidationResult(version, is_current=True, dropped=dropped)

    async def _apply_current(self, name: str, request: int = 0) -> int:
        """Drop outdated features, persist and broadcast the new version, and return the number dropped locally."""
        dropped = self._sweep.drop_outdated()
        current = self._versions.table.current()[name]
        _log.info(
            "%s is current now, requested by %s: dropped %d features of other versions",
            f"{name}@{current.version}",
            current.by,
            dropped,
        )
        known = [known for known in self._versions.registry.known() if known.name == name]
        if self._cloud is not None:
            outdated = (encoder for encoder in known if not self._versions.table.is_current(encoder))
            self._cloud.remove_encoders(each for encoder in outdated for each in with_derived(encoder))
        self._gossip.announce_current(name)
        self._roster.gossip_now()
        await self._publish(messages.State([], [], self._gossip.current_versions(), [], request))
        return dropped

    async def _publish(self, state: messages.State) -> None:
        """Save the encoder versions and send `state` to all members. Raises `NotSaved` if no node saves them."""
        is_saved, responses = await asyncio.gather(
            self._persistence.save_versions(), self._connections.broadcast(state, BROADCAST_TIMEOUT_S)
        )
        if not is_saved and messages.Done(1) not in responses:
            raise NotSaved("invalidation", None)

    # -- pending versions -------------------------------------------------------------------------------------------

    def has_promotion_candidates(self) -> bool:
        """Return whether some node may now be running a pending version. This is polled every second."""
        return any(self._unchecked_encoders(name, pending) for name, pending in self._versions.table.pending().items())

    async def promote_pending(self) -> None:
        """Promote each pending version that some node now runs to the current version.

        Nodes do this for their own encoder, except those of the first release. The members are therefore queried once
        for each encoder that matches a pending version.
        """
        for name, pending in self._versions.table.pending().items():
            unchecked = self._unchecked_encoders(name, pending)
            if (
                unchecked
                and await self._is_running_anywhere(unchecked)
                and self._versions.table.pending().get(name) == pending
            ):
                self._versions.table.promote(name)
                with suppress(NotSaved):  # The saved pending version is promoted again after a restart.
                    await self._apply_current(name)
            self._checked |= {(pending.counter, encoder.digest) for encoder in unchecked}
        counters = {pending.counter for pending in self._versions.table.pending().values()}
        self._checked = {pair for pair in self._checked if pair[0] in counters}

    def _unchecked_encoders(self, name: str, pending: VersionRecord) -> list[EncoderIdentity]:
        """Return the encoders of the `pending` version that are local or have not been queried yet."""
        candidates = self._versions.registry.node_encoders(name, pending.version)
        return [
            encoder
            for encoder in candidates
            if self._versions.registry.is_local(encoder) or (pending.counter, encoder.digest) not in self._checked
        ]

    async def _is_ready_for(self, name: str, version: str) -> bool:
        """Return whether `version` can become current now, because a node runs it or the encoder is user-declared."""
        if not self._versions.registry.node_encoders(name):
            return True
        return await self._is_running_anywhere(self._versions.registry.node_encoders(name, version))

    async def _is_running_anywhere(self, encoders: Sequence[EncoderIdentity]) -> bool:
        """Return whether any node runs one of `encoders`. Nodes of the first release cannot say, so they count."""
        if any(map(self._versions.registry.is_local, encoders)):
            return True
        if not encoders:
            return False
        in_use = await self._uses.query([encoder.digest for encoder in encoders])
        return bool(in_use.running) or not in_use.all_responders_reported
