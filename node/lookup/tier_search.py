"""Searches memory, the disk, peers and the cloud, in that order, and decides whether a miss is certain.

Gets, `has` and batches share this rule: a key is a miss only if every tier and every peer that may hold it has said so,
this node is in contact with its cluster, and no write to the key arrived meanwhile. Otherwise it is unanswered.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from typing import TYPE_CHECKING

from ...common.tasks import INLINE_BYTES_MAX
from ...protocol.features import Source
from ..peers.inconclusive import ConcurrentWrite, InconclusiveMiss
from ..peers.peer_search import PeerSearch
from .results import FoundFeatures, LookupOptions, LookupScope

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..discovery.node_id import NodeId
    from ..peers.peer_selector import PeerSelector
    from ..peers.reachability import Reachability
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from ..writes.local_writer import LocalWriter
    from .tier_reader import TierReader

# The number of concurrent disk or cloud reads per request.
CONCURRENT_READS = 16


@dataclass(frozen=True, slots=True)
class Tiers:
    """The parts of a node that a search uses."""

    name: str
    store: TieredStore
    reader: TierReader
    selector: PeerSelector
    writer: LocalWriter
    validity: ValidityChecker
    reachability: Reachability
    now: Callable[[], float]

    def is_certain_miss(self, packed: bytes) -> bool:
        """Return whether a search would miss without reading the disk or querying a peer or the cloud."""
        store = self.store
        return not (
            packed in store
            or store.is_disk_miss_inconclusive(packed)
            or not store.cloud.is_known_missing(packed)
            or self.selector.may_be_on_peer(packed)
            or self.reachability.miss_error()
        )


class TierSearch:
    """One attempt to find `keys`. Hits are added to `found` as they arrive, so they outlast a cancellation."""

    def __init__(
        self, tiers: Tiers, keys: Iterable[FeatureKey], options: LookupOptions, found: dict[FeatureKey, FoundFeatures]
    ) -> None:
        self._tiers = tiers
        self._options = options
        self._found = found
        self._stamps = {key: tiers.validity.order.stamp_of(key) for key in keys}
        self._unfound = list(self._stamps)
        self._errors: dict[FeatureKey, InconclusiveMiss] = {}

    async def read_local(self, timeout_s: float = math.inf) -> None:
        """Read from memory and the disk. Only a read that blocks needs a task, and `timeout_s` limits it."""
        store = self._tiers.store
        reader = self._tiers.reader
        options = self._options
        uncached = []
        read_bytes = 0
        for key in self._missing():
            if read_bytes > INLINE_BYTES_MAX:
                read_bytes = 0
                await asyncio.sleep(0)
            if (entry := reader.read_memory(key, options.min_fidelity)) is not None:
                self._found[key] = entry
            elif store.disk is None:
                continue
            elif not store.is_on_disk(key.packed):
                self._record(key, reader.disk_miss_error(key))
            elif entry := reader.read_disk_nowait(key, options.min_fidelity, options.hints, options.is_awaited):
                self._found[key] = entry
                read_bytes += entry.payload.nbytes
            else:
                uncached.append(key)
        await self._read_each(uncached, partial(self._read_disk, timeout_s=timeout_s))

    async def fetch_remote(self) -> None:
        """Fetch the missing keys from peers and the cloud, as far as the scope allows, and store them locally."""
        tiers, options, started = self._tiers, self._options, self._tiers.now()
        keys = {key.packed: key for key in self._missing()}

        def accept(node: NodeId, payloads: Sequence[Payload]) -> Iterator[bytes]:
            name = tiers.selector.peers.name(node)
            hints = options.hints._replace(cost_ms=1000 * (tiers.now() - started))
            precise = [payload for payload in payloads if payload.fidelity >= options.min_fidelity]
            for payload in tiers.writer.store_hits(precise, started, hints, options.is_awaited):
                self._found[keys[payload.key.packed]] = FoundFeatures(payload, Source.PEER, name)
                yield payload.key.packed

        if keys and options.scope is not LookupScope.LOCAL:
            peers, isolation = PeerSearch(tiers.selector, keys, options.deadline, tiers.now), self._isolation_error()
            await peers.fetch(accept)
            self._record_peers(peers, isolation)
        if options.scope is LookupScope.ANY:
            in_cloud = [key for key in self._missing() if not tiers.store.cloud.is_known_missing(key.packed)]
            await self._read_each(in_cloud, self._read_cloud)

    async def locate(self) -> tuple[Source, str] | None:
        """Return the tier and the name of a node that holds the only key, or None, without transferring it."""
        (key,), tiers, scope = self._stamps, self._tiers, self._options.scope
        if (place := tiers.reader.locate(key.packed)) is not None:
            return place
        self._record(key, tiers.reader.disk_miss_error(key))
        if scope is not LookupScope.LOCAL:
            isolation = self._isolation_error()
            peers = PeerSearch(tiers.selector, [key.packed], self._options.deadline, tiers.now)
            if (node := await peers.locate()) is not None:
                return Source.PEER, tiers.selector.peers.name(node)
            self._record_peers(peers, isolation)
        if scope is LookupScope.ANY:
            exists = await tiers.store.cloud.has(key.packed)
            if exists and tiers.validity.may_reject_cloud(key):
                exists = True if await tiers.store.cloud.get(key.packed) is not None else None
            if exists:
                return Source.CLOUD, tiers.name
            self._record(key, tiers.reader.cloud_miss_error(key) if exists is None else None)
        return tiers.reader.locate(key.packed)

    def unanswered(self) -> dict[FeatureKey, InconclusiveMiss]:
        """Return an error for each key that was not found and is not a certain miss."""
        for key in self._missing():
            if self._tiers.validity.order.stamp_of(key) != self._stamps[key]:
                self._errors[key] = ConcurrentWrite()
        return {key: self._errors[key] for key in self._missing() if key in self._errors}

    def _missing(self) -> list[FeatureKey]:
        if self._found:
            self._unfound = list(filterfalse(self._found.__contains__, self._unfound))
        return self._unfound

    def _record(self, key: FeatureKey, error: InconclusiveMiss | None) -> InconclusiveMiss | None:
        """Record and return `error`. A key keeps its first error."""
        if error is not None:
            self._errors.setdefault(key, error)
        return error

    def _isolation_error(self) -> InconclusiveMiss | None:
        return self._tiers.reachability.miss_error()

    def _record_peers(self, peers: PeerSearch, isolation: InconclusiveMiss | None) -> None:
        """Record the peers that did not respond. `isolation` is this node's state from before the search."""
        if missing := self._missing():
            isolation = isolation or self._isolation_error()  # Members may have become unreachable since.
            for key in missing:
                self._record(key, peers.miss_error(key.packed) or isolation)

    async def _read_disk(self, key: FeatureKey, timeout_s: float) -> InconclusiveMiss | None:
        reader, options = self._tiers.reader, self._options
        if (entry := await reader.read_disk(key, options, timeout_s)) is None:
            return self._record(key, reader.disk_miss_error(key))
        self._found[key] = entry
        return None

    async def _read_cloud(self, key: FeatureKey) -> InconclusiveMiss | None:
        reader, options = self._tiers.reader, self._options
        if (entry := await reader.read_cloud(key, options.min_fidelity, options.hints)) is None:
            return self._record(key, reader.cloud_miss_error(key))
        self._found[key] = entry
        return None

    async def _read_each(
        self, keys: Sequence[FeatureKey], read: Callable[[FeatureKey], Awaitable[InconclusiveMiss | None]]
    ) -> None:
        """Call `read` for groups of `keys` while the tier makes progress. It returns an error for an unanswered key."""
        for start in range(0, len(keys), CONCURRENT_READS):
            group = keys[start : start + CONCURRENT_READS]
            errors = [await read(group[0])] if len(group) == 1 else await asyncio.gather(*map(read, group))
            if all(errors):
                for key in keys[start + CONCURRENT_READS :]:
                    self._record(key, errors[0])
                return
