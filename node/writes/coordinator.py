"""Coordinates the puts and deletes that users send to this node.

1. Stamp the write (`validity/write_order.py`).
2. Send the payload to its replicas, and the tombstone to every other member. Each responds with the highest stamp
   that it knows for the key.
3. If any response is higher, repeat once with a stamp above it. The write then beats every write that was acknowledged
   before it started. If it loses again, the winner is a concurrent write, which is not an error.

A client's fence (`protocol/fences.py`) bounds the stamp. If the client repeats a write whose original has reached this
node, the repeat is delivered with the original's stamp, so that the write takes effect only once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from ...common.tasks import INLINE_BYTES_MAX, TaskSet, offload_if_large
from ...protocol.fences import Fence, FenceExpired
from ...protocol.messages import KEYS_MAX, Applied
from ...protocol.payload import EntryVersion
from ..peers.peers import NO_WAIT_S
from ..validity.stamps import UNKNOWN_WRITER, WRITER_BITS, WRITER_MASK
from ..validity.tombstone_names import EVERY_IMAGE, is_clear
from ..validity.write_order import UNCHAINED, OrderedWrite
from .errors import NotSaved

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..eviction.policy import EvictionHints
    from ..members.ring import NodeId
    from ..peers.peer_selector import PeerSelector
    from ..peers.stream_ids import StreamIds
    from ..persistent_state import PersistentState
    from ..placement.replicator import Replicator
    from ..reachability import Reachability
    from ..store.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from .local_writer import LocalWriter
    from .sender import WriteSender

ATTEMPTS = 2
CLOUD_TIMEOUT_S = 2.0

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put: the number of replicas, and the payload as it was stored."""

    copies: int
    payload: Payload
    is_overtaken: bool = False
    """Whether a fill was dropped in favor of another write to its key."""


class WriteCoordinator:
    """Runs puts and deletes across the cluster."""

    def __init__(
        self,
        *,
        store: TieredStore,
        selector: PeerSelector,
        replicator: Replicator,
        writer: LocalWriter,
        validity: ValidityChecker,
        sender: WriteSender,
        persistence: PersistentState,
        streams: StreamIds,
        reachability: Reachability,
        now: Callable[[], float],
        stats: Stats,
    ) -> None:
        self._store = store
        self._selector = selector
        self._replicator = replicator
        self._writer = writer
        self._validity = validity
        self._order, self._retention = validity.order, validity.retention
        self._persistence = persistence
        self._streams = streams
        self._reachability = reachability
        self._sender = sender
        self._now = now
        self._stats = stats
        self._writes: TaskSet[Any] = TaskSet()

    @property
    def has_older_members(self) -> bool:
        return self._order.stamps.is_coarse

    def clock(self) -> int:
        """Return the stamp that a write would get now, from which clients derive their fences."""
        return self._order.stamps.read(self._retention.wall())

    def check_fence(self, fence: Fence | None) -> None:
        """Raise `FenceExpired` if the client of a write that gets no stamp may have abandoned it."""
        self._order.stamps.check(fence, self._retention.wall())

    def stamp_invalidation(self, above: int, fence: Fence | None) -> int | None:
        """Return a stamp higher than `above` for a change of version, or None if the request has already made it.

        Raises `FenceExpired` if `fence` allows no stamp.
        """
        self._order.observe(above)
        stamp = self._order.stamps.issue(UNKNOWN_WRITER, self._retention.wall(), fence)
        if self._writer.requests.find(fence, b""):
            return None
        if fence is not None:
            self._writer.requests.add(fence.request, b"", stamp)
        return stamp

    async def put(
        self,
        payload: Payload,
        *,
        stream: str | None = None,
        is_fill: bool = False,
        since: int | None = None,
        no_wait: bool = False,
        created_s: int = 0,
        fence: Fence | None = None,
    ) -> PutResult:
        """Store `payload` here and on its replicas, superseding all older values.

        `is_fill` means that the key determines the features. Unless the key has been written before, a fill goes only
        to the replicas and leaves no tombstone.

        `since` is the highest stamp that the cluster had seen when the computation of a fill began. Such a fill
        inherits the key's stamp, so it loses to every later write, even one that this node has yet to learn of.

        With `no_wait`, a fill that is stored here does not wait for slow replicas, which receive it afterward.

        `created_s` backdates an entry that must expire together with another.

        Raises:
            FenceExpired: If the client may have abandoned the put.
            NotSaved: If a restart could bring back the value that the put has replaced.
        """
        is_ordered = since is None and self._needs_order(payload.key, is_fill)
        if is_ordered:
            await self._persistence.wait_until_writable()
        if since is None:
            self.check_fence(fence)
        elif self._writer.is_overtaken(payload.key, since) or self._may_conflict(payload):
            return PutResult(0, payload, is_overtaken=True)
        self._stats.puts += 1
        if is_fill:
            self._stats.observer.on_fill(payload)
        hints = self._streams.eviction_hints(stream)
        if is_ordered:
            # On a lone node, a small put never suspends, so it cannot be canceled halfway.
            is_atomic = payload.nbytes <= INLINE_BYTES_MAX and self.can_put_alone()
            write = self._put(payload, hints, created_s, fence)
            return await (write if is_atomic else self._run_shielded(write))
        started = self._now()
        stamp, now_s = self._writer.version_for_fill(payload.key)
        payload = await offload_if_large(
            payload.nbytes, payload.with_entry_version, EntryVersion(stamp, created_s or now_s)
        )
        is_stored = self._writer.store(payload, started, is_new=True, hints=hints)
        if no_wait and is_stored and self._replicator.has_capacity:
            replicas = await self._replicator.replicate_in_background(payload, started, NO_WAIT_S)
        else:
            replicas = await self._replicator.replicate(payload, started)
        return self._build_result(payload, is_stored, replicas.values())

    def can_put_alone(self) -> bool:
        """Return whether this node has no peers, so that a put has nothing to wait for."""
        selector = self._selector
        is_alone = len(selector.rings.ring().virtual_nodes) == 1 and not selector.peers.peer_ids()
        return is_alone and self._persistence.is_writable and self._order.is_saved()

    def put_alone(
        self,
        entries: Sequence[tuple[FeatureKey, Payload]],
        stream: str,
        *,
        is_fill: bool,
        since: int | None = None,
        fence: Fence | None = None,
    ) -> list[bool] | None:
        """Do what `put` does for several unbound payloads, and return whether each was stored.

        This requires `can_put_alone`, and distinct keys of one current encoder whose shape the payloads have. After
        None, the caller must store them with `put`.
        """
        writer, hints = self._writer, self._streams.eviction_hints(stream)
        if fence is not None and fence.floor and any(writer.requests.find(fence, key.packed) for key, _ in entries):
            return None
        if is_fill and any(
            self._needs_order(key, is_fill) or (since is not None and writer.is_overtaken(key, since))
            for key, _ in entries
        ):
            return None
        try:
            if is_fill:
                self.check_fence(fence if since is None else None)
                results = [self._fill_alone(*entry, hints, is_bulk=len(entries) > 1) for entry in entries]
            else:
                results = writer.put_alone(entries, hints, fence)
        except FenceExpired:
            return None
        if not is_fill and not self._order.is_saved():  # The log has just filled up or failed.
            return None
        self._stats.puts += len(entries)
        for key, _ in entries:
            self._replicator.add_hints_for_departed(key.packed)
        return results

    def _fill_alone(self, key: FeatureKey, unbound: Payload, hints: EvictionHints, *, is_bulk: bool) -> bool:
        fill = unbound.with_key(key, self._writer.version_for_fill(key))
        self._stats.observer.on_fill(fill)
        return self._writer.store(fill, self._now(), is_new=True, hints=hints, is_bulk=is_bulk)

    def _needs_order(self, key: FeatureKey, is_fill: bool) -> bool:
        """Return whether a write must supersede older values, as a put and the fill of a key that was put must."""
        return not is_fill or bool(self._order.tombstones.get(key.packed))

    def _may_conflict(self, fill: Payload) -> bool:
        """Return whether a put's value may still exist under the stamp that `fill` would inherit.

        A fill may replace the local copy only to improve its fidelity.
        """
        key, selector = fill.key.packed, self._selector
        if not self._order.tombstones.get(key):
            return False
        if key in self._store:
            return (stored := self._store.peek(key)) is None or stored.fidelity >= fill.fidelity
        holders = {*selector.holders(key), *selector.rings.previous_holders(key)} - {selector.me}
        return bool(selector.peers.reported_holders(key)) or not all(map(selector.peers.is_healthy, holders))

    def _attempts(self, names: Sequence[bytes], fence: Fence | None, by: str | None = None) -> Iterator[OrderedWrite]:
        """Yield a write to `names`, and then again with a higher stamp for as long as the caller may try."""
        if fence is not None and (dot := self._writer.requests.find(fence, names[0])):
            self.check_fence(fence)
            yield OrderedWrite(names, dot >> WRITER_BITS, UNCHAINED, by, dot & WRITER_MASK, fence.request)
            return
        write, attempts = None, 0
        while attempts < ATTEMPTS:
            try:
                write = self._order.issue(names, self._retention.wall(), by, fence)
            except FenceExpired:
                if write is not None:
                    self._writer.requests.discard(write.request, names[0])  # Its stamp was too low.
                raise
            yield write
            # Two writes with the same stamp cancel each other, so neither has won.
            attempts += self._order.tombstones.get(names[0]) != write.stamp + 1

    async def _put(self, payload: Payload, hints: EvictionHints, created_s: int, fence: Fence | None) -> PutResult:
        """Stamp and replicate a put, retrying if a member reports a higher write stamp."""
        key = payload.key.packed
        # A failing disk forgets the entries that it could not erase, but their tombstones remain.
        was_on_disk = self._store.disk is not None and bool(
            self._store.is_on_disk(key) or self._order.tombstones.get(key)
        )
        for write in self._attempts([key], fence):
            entry_version = EntryVersion(write.stamp, created_s or self._retention.creation_time())
            payload = await offload_if_large(payload.nbytes, payload.with_entry_version, entry_version)
            notified: list[NodeId] = []
            early_responses = None
            peers = self._selector.peers.peer_ids()
            if peers and not self._may_exist(key):  # With no value to protect, one round trip is enough.
                holders = self._selector.holders(key)
                notified = [node for node in peers if node not in holders]
                early_responses = self._send(write, notified)
            # An overwrite reaches the replicas first. A node that drops the old value can then fetch the new one.
            replicas = await self._replicator.replicate(payload, self._now(), write)
            self._order.add_to_outbox([(key, write.stamp)])
            local = self._writer.apply_put(payload, write, is_new=True, hints=hints)
            notified += [node for node, response in replicas.items() if response.stamp]
            responses = [local, *replicas.values(), *await self._broadcast(write, set(notified))]
            responses += await early_responses if early_responses is not None else []
            if has_won := self._observe_responses(write, responses):
                break
        # Without a tombstone, it is enough that the old value has left the disk.
        if was_on_disk and not await self._is_saved(responses) and not await self._store.flush():
            raise NotSaved("overwrite", self._persistence.write_error)
        result = self._build_result(payload, bool(local.count), replicas.values())
        return result if has_won else PutResult(max(1, result.copies), payload)

    async def _is_saved(self, responses: Iterable[Applied | None]) -> bool:
        """Return whether some member has saved a write, or else whether this node can."""
        return (
            any(each and each.stamp and each.is_saved for each in responses) or await self._persistence.record_writes()
        )

    def _may_exist(self, key: bytes) -> bool:
        """Return whether `key` has a tombstone, is stored locally or is listed by a peer."""
        return bool(self._order.tombstones.get(key) or key in self._store or self._selector.peers.reported_holders(key))

    def _build_result(self, payload: Payload, is_stored: bool, replicas: Iterable[Applied]) -> PutResult:
        """Count a put's copies, including the local one if `is_stored`. A superseded put counts as at least one."""
        copies = is_stored + sum(response.count for response in replicas)
        return PutResult(copies or int(not self._order.allows(payload)), payload)

    async def delete(self, names: Sequence[bytes], by: str = "", *, fence: Fence | None = None) -> int | None:
        """Delete entries from every member and from the cloud. The delete continues if the caller is canceled.

        Each of `names` is a packed key, an image digest or an encoder's `clear_name`. `by` names the user in logs.

        Returns the number of copies dropped, or None if there were none but some member or tier did not respond.

        Raises:
            FenceExpired: If the client may have abandoned the delete.
            NotSaved: If a restart could undo the delete.
        """
        return await self._run_shielded(self._delete(names, by, fence))

    async def _delete(self, names: Sequence[bytes], by: str, fence: Fence | None) -> int | None:
        """Wait until this node may write, and then delete `names` for the user `by` in concurrent batches.

        Returns the number of copies dropped, or None if there were none but some member or tier did not respond.
        """
        await self._persistence.wait_until_writable()
        is_inconclusive = (
            self._reachability.miss_error() is not None
            or not self._store.is_disk_readable
            or self._store.cloud_state == "degraded"
        )
        batches = [names[start : start + KEYS_MAX] for start in range(0, len(names), KEYS_MAX)]
        results = await asyncio.gather(*(self._delete_batch(batch, by, fence) for batch in batches))
        dropped = sum(count or 0 for count in results)
        return None if not dropped and (is_inconclusive or None in results) else dropped

    async def _delete_batch(self, names: Sequence[bytes], by: str, fence: Fence | None) -> int | None:
        """Stamp and broadcast a delete of up to `KEYS_MAX` names, retrying once if a member has a higher stamp.

        Returns the number of copies dropped, or None if there were none but some member did not respond.
        """
        dropped, objects = 0, [name for name in names if not is_clear(name) and not name.startswith(EVERY_IMAGE)]
        for write in self._attempts(names, fence, by):
            self._order.add_to_outbox((name, write.stamp) for name in names)
            local, remote = self._writer.apply(write), self._broadcast(write)
            dropped += await self._store.remove_from_cloud(objects, CLOUD_TIMEOUT_S, write.stamp)
            responses = [local, *await remote]
            dropped += sum(response.count for response in responses if response is not None)
            if self._observe_responses(write, responses):
                break
        if not await self._is_saved(responses):
            raise NotSaved("delete", self._persistence.write_error)
        return None if not dropped and None in responses else dropped

    async def make_durable(self, payload: Payload) -> bool:
        """Wait until `payload`, or a write that superseded it, would survive a power cut. Return False on failure."""
        key = payload.key.packed
        if not self._store.is_on_disk(key) and self._validity.is_valid(payload):
            self._store.put(self._store.peek(key) or payload, is_durable=True)
        if payload.stamp and not await self._persistence.save_writes():
            return False
        if await self._store.flush(key):
            return True
        return not self._order.allows(payload) and await self.flush()

    async def flush(self) -> bool:
        """Wait until all writes on this node would survive a power cut. Return False on failure."""
        return await self._persistence.save_writes() and await self._store.flush()

    async def close(self) -> None:
        """Cancel in-flight writes."""
        await self._writes.close()

    async def _run_shielded(self, write: Coroutine[Any, Any, _T]) -> _T:
        """Finish a write even if its caller gives up, because a half-delivered write leaves the nodes disagreeing."""
        task = self._writes.start(write)
        task.add_done_callback(lambda task: task.cancelled() or task.exception())  # Its caller may have left.
        result: _T = await asyncio.shield(task)
        return result

    def _broadcast(self, write: OrderedWrite, exclude: Container[NodeId] = ()) -> Awaitable[list[Applied | None]]:
        """Send `write` to the other members not in `exclude`. The result has None for each that does not respond."""
        return self._send(write, [node for node in self._selector.peers.peer_ids() if node not in exclude])

    def _send(self, write: OrderedWrite, nodes: Sequence[NodeId]) -> Awaitable[list[Applied | None]]:
        """Send `write` to `nodes` concurrently. The result has None for each node that does not respond."""
        return asyncio.gather(*(self._sender.send(node, write) for node in nodes))

    def _observe_responses(self, write: OrderedWrite, responses: Sequence[Applied | None]) -> bool:
        """Advance the clock past all responses, and return whether `write` has the highest stamp."""
        highest = max(response.stamp for response in responses if response is not None)
        self._order.observe(highest)
        return highest <= write.stamp
