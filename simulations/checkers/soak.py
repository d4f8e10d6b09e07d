"""A randomized soak test that injects the overlapping faults of `FAULT_TABLE` and checks these invariants:

- Correctness: a response contains the features of the requested image, encoder and version.
- Invalidation: no node stores a version that it knows to be outdated.
- Liveness: every call meets its deadline, even if nodes are dead, partitioned, slow or paused. Only a stalled
  encoder may delay an encode further, and only a slow link any call.
- Convergence: after the last fault, all nodes eventually agree on members, addresses, the ring, versions, tombstones
  and each other's keys. None stores invalidated or deleted features.
- Durability: every node then serves every write that was acknowledged as durable, unless its disk was lost or
  ran out of space.
- Single-flight: once each node has had a response from every member, an image that all of them request concurrently
  has at most one encode lease.

`edgecache-sim soak` repeats a run from its seed, so a failing seed is a complete bug report.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import numpy as np

from ...common.tasks import TaskSet, spawn
from ...compat import aio
from ...node.discovery.membership import MemberState
from ...node.discovery.node_id import NodeId
from ...node.housekeeper import HOUSEKEEPING_S
from ...node.lookup.results import FoundFeatures
from ...node.peers.inconclusive import InconclusiveMiss
from ...node.peers.peers import WRITE_LIMIT_S
from ...node.validity.versions.errors import StaleVersion
from ...node.writes.attempts import ATTEMPTS
from ...node.writes.batches import PutEntry
from ...node.writes.errors import NotSaved
from ...protocol import payload as payloads
from ...protocol.errors import EncoderUnavailable
from ...protocol.keys import EncoderIdentity, FeatureKey, digest_of
from ..machines import virtual_time
from ..machines.modeled import DeviceEncoder, FeatureModel, sample_encode_times
from ..world import CLIENT_STREAM, InvariantViolation
from .consistency.fault_table import Checker, faults_for
from .consistency.fleet import Fleet, checked_network
from .consistency.injector import DISK_RECOVERY_S, Fault, FaultInjector, FaultKind
from .consistency.numbered import CAMERA, frame_payload, numbered_key

FAULTS = faults_for(Checker.SOAK)
DEVICES_MIN, DEVICES_MAX = 3, 8
ENCODE_S = 0.05
IMAGES = 40
REQUEST_INTERVAL_S = 0.05
FAULT_INTERVAL_S = 4.0
FAULT_DURATIONS_S = 5.0, 8.0, 20.0  # The means of exponential distributions.
RARE_REQUEST_INTERVAL_S = 5.0
# A get with an image waits for peers for a fraction of the encode time, and a get without one for up to 2 s. Each
# attempt at a put allows 0.5 s per hung device, and a put that loses to a concurrent write is repeated.
DEADLINE_S = 2.5 + DEVICES_MAX * 0.5
OVERWRITE_DEADLINE_S = ATTEMPTS * DEADLINE_S
CONVERGENCE_TIMEOUT_S = 90.0
REPAIR_TIMEOUT_S = CONVERGENCE_TIMEOUT_S + DISK_RECOVERY_S
QUIET_S = 3 * HOUSEKEEPING_S  # A node asks for a repair at its next tick, and the members schedule it at theirs.
EXTERNAL_ENCODER, DURABLE_ENCODER = "mine", "kept"
FRAMES = [frame_payload(numbered_key(number, CAMERA), number) for number in range(10)]
LEASED_IMAGES = 10

Operation = Callable[[int, bytes], Awaitable[None]]


def soak(seed: int, minutes: float = 2.0, faults: Sequence[str] = FAULTS) -> dict[str, int]:
    """Run one soak test and return its event counts. Raises `InvariantViolation`, with the seed, on failure."""

    async def run() -> dict[str, int]:
        return await SoakRunner(seed, minutes, faults).run()

    return virtual_time.run(run())


class SoakRunner:
    """Generates the requests and faults for one seed and checks the invariants."""

    def __init__(self, seed: int, minutes: float, faults: Sequence[str]) -> None:
        self._seed = seed
        self._seconds = minutes * 60
        self._rng = random.Random(f"{seed}:soak")
        self._model = FeatureModel(4, 16)
        self._version = 1
        self._events: Counter[str] = Counter()
        self._violation: InvariantViolation | None = None
        self._calls: TaskSet[None] = TaskSet()
        self._fault_tasks: TaskSet[None] = TaskSet()
        self._durable: dict[bytes, tuple[payloads.Payload, set[int]]] = {}  # Each with the disks that had it.
        self._fleet = Fleet(
            self._rng.randint(DEVICES_MIN, DEVICES_MAX - 2),
            seed=seed,
            has_disks=self._rng.random() < 0.5,
            has_cloud=self._rng.random() < 0.5,
            memory_bytes=self._rng.choice([20_000, 200_000, 2_000_000, 2_000_000]),  # From constant eviction to none.
            encoder=lambda index: DeviceEncoder(
                self._model, ENCODE_S, times_s=sample_encode_times(ENCODE_S, seed, index)
            ),
            **checked_network(seed),
        )
        self._cluster = self._fleet.cluster
        self._injector = FaultInjector(self._fleet, self._rng, self._events, DEVICES_MAX)
        self._injector.listeners.append(self._on_fault)
        self._fleet.drop_listeners.append(self._on_drop)
        self._faults = self._injector.applicable(faults)
        self._now = asyncio.get_running_loop().time

    async def run(self) -> dict[str, int]:
        """Send a request every 50 ms and inject a fault every few seconds, then heal the cluster and check it.

        Returns the event counts. Raises `InvariantViolation` for the first violation.
        """
        async with self._cluster:
            load = spawn(self._generate_load())
            ends_at = self._now() + self._seconds
            while self._now() < ends_at and self._violation is None:
                await asyncio.sleep(self._rng.uniform(0, 2 * FAULT_INTERVAL_S))
                if self._faults:
                    self._fault_tasks.start(self._inject(self._rng.choice(self._faults)))
            await asyncio.gather(*self._fault_tasks)
            load.cancel()
            await asyncio.gather(*self._calls)
            await self._check_convergence()
            await self._check_durability()
            await self._close_breakers()
            await self._check_leases()
            if self._violation is not None:
                raise self._violation
        self._fleet.checks.raise_if_violated(self._seed)
        return dict(sorted((self._events + self._fleet.checks.events).items()))

    # -- requests -----------------------------------------------------------------------------------------------

    async def _generate_load(self) -> None:
        while True:
            await asyncio.sleep(self._rng.expovariate(1 / REQUEST_INTERVAL_S))
            operations = [self._get, self._get, self._get_by_hash, self._put, self._get_external, self._put_durably]
            if self._rng.random() < REQUEST_INTERVAL_S / RARE_REQUEST_INTERVAL_S:
                operations = [self._invalidate, self._delete, self._put_frames, self._put_frames]
            if devices := self._fleet.responsive_devices():
                image = b"image %d" % self._rng.randrange(IMAGES)
                self._calls.start(self._request(self._rng.choice(operations), self._rng.choice(devices), image))

    async def _request(self, operation: Operation, index: int, image: bytes) -> None:
        """Run a request on node `index`. The request is canceled if the node stops."""
        if self._cluster.is_running(index):
            task = self._fleet.serve(index, self._run_with_deadline, operation, index, image)
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    async def _run_with_deadline(self, operation: Operation, index: int, image: bytes) -> None:
        """Run `operation` on node `index` and record a violation if it misses the deadline."""
        name, started_at = operation.__name__.strip("_"), self._now()
        deadline_s = OVERWRITE_DEADLINE_S if operation in (self._put, self._put_frames) else DEADLINE_S
        if operation == self._follow_camera and self._injector.had_slow_link(started_at):
            deadline_s *= len(FRAMES)  # Each frame is a request of its own, with a round trip of 0.6 s or more.
        try:
            # On a slow link, a request also waits for the members that are still sending or receiving.
            async with aio.timeout(deadline_s + WRITE_LIMIT_S):
                await operation(index, image)
            if self._injector.had_slow_link(started_at):
                self._skip("short deadline on a slow link")
            elif self._now() > started_at + deadline_s:
                raise TimeoutError
            self._count_event(name)
        except NotSaved:
            self._count_event("refused write")
        except TimeoutError:
            # The promise checker has the longer deadline for an image that is sent to a stalled encoder.
            if name != "get" or not self._injector.find([FaultKind.STALLED_ENCODER], started_at):
                self._record_violation(f"n{index} did not finish {name} within {deadline_s} s")
            else:
                self._skip("deadline beside a stalled encoder")

    async def _get(self, index: int, image: bytes) -> None:
        """Request features through node `index`, supplying the image, and verify the response."""
        try:
            found = await self._cluster.nodes[index].lookup.find_and_count(
                self._model.key(digest_of(image)), image, stream=CLIENT_STREAM
            )
        except EncoderUnavailable:
            self._skip("image that no encoder took")
            return
        if found is None:
            self._record_violation(f"n{index} returned a miss although the request included the image")
        elif not self._model.matches(found.payload, digest_of(image)):
            self._record_violation(f"n{index} returned {found.payload.key} for {image!r}: wrong key or content")

    async def _get_by_hash(self, index: int, image: bytes) -> None:
        """Request features through node `index` by digest only, and verify any hit."""
        found = await self._try_get(index, self._model.key(digest_of(image)))
        if found is not None and not self._model.matches(found.payload, digest_of(image)):
            self._record_violation(
                f"n{index} returned {found.payload.key} for {image!r} by digest: wrong key or content"
            )

    async def _try_get(self, index: int, key: FeatureKey, stream: str = CLIENT_STREAM) -> FoundFeatures | None:
        """Look up `key` without waiting for unresponsive peers. Return None on a miss, even an inconclusive one."""
        try:
            return await self._cluster.nodes[index].lookup.find_and_count(key, stream=stream, wait_s=0.0)
        except InconclusiveMiss:
            self._skip("inconclusive miss")
            return None

    async def _put(self, index: int, image: bytes) -> None:
        """Put client-computed features through node `index`."""
        version = self._rng.choice([self._version, self._version, max(1, self._version - 1)])  # Some clients lag.
        node = self._cluster.nodes[index]
        payload = _external_payload(image, version)
        node.versions.registry.register_payload(payload)  # As the API does. An invalidation sweeps only known encoders.
        await node.writes.put(payload, stream=CLIENT_STREAM)

    async def _put_durably(self, index: int, image: bytes) -> None:
        """Put a new entry durably and, if it is acknowledged, save it for the final check."""
        node = self._cluster.nodes[index]
        if not self._fleet.has_disks or not node.persistence.is_restored.is_set():
            return
        number = self._events["durable put"]
        self._count_event("durable put")
        stored = await node.writes.put(_external_payload(b"kept %d" % number, 1, DURABLE_ENCODER), writes_ahead=True)
        if await self._fleet.make_durable(node, stored.payload):
            key, nodes = stored.payload.key.packed, self._cluster.nodes
            disks = {other for other in self._fleet.running_devices() if nodes[other].store.is_on_disk(key)}
            self._durable[key] = stored.payload, disks

    async def _get_external(self, index: int, image: bytes) -> None:
        """Read client-computed features, checking their content and that invalidated versions are gone."""
        node, version = self._cluster.nodes[index], max(1, self._version - self._rng.randrange(2))
        expected = _external_payload(image, version)
        try:
            node.versions.table.check_current(EXTERNAL_ENCODER, str(version))  # As the HTTP API does.
        except StaleVersion:
            packed = expected.key.packed
            # The disk identifies encoders only by digest, so entries of an unknown encoder are dropped when read.
            if node.store.peek(packed) or (
                packed in node.store and expected.key.encoder in node.versions.registry.known()
            ):
                self._record_violation(f"n{index} holds {expected.key}, though it knows a newer version")
            return
        found = await self._try_get(index, expected.key)
        if found is not None and found.payload.with_stamp(0).data != expected.data:
            self._record_violation(f"n{index} returned {found.payload.key} for {expected.key}: wrong key or content")

    async def _put_frames(self, index: int, image: bytes) -> None:
        """Overwrite a camera's frames, and read them through one node to exercise delta transfers."""
        entries = [PutEntry(frame.key, frame, False) for frame in FRAMES]
        await self._cluster.nodes[index].writes.put_many(entries)
        for follower in self._fleet.responsive_devices()[:1]:  # A connection uses deltas only after a few frames.
            self._calls.start(self._request(self._follow_camera, follower, image))

    async def _follow_camera(self, index: int, image: bytes) -> None:
        """Read the frames in order, so that node `index` asks for each as a delta, until one misses."""
        for frame in FRAMES:
            found = await self._try_get(index, frame.key, CAMERA.name)
            if found is None:
                return
            if found.payload.with_stamp(0).data != frame.data:
                self._record_violation(f"n{index} returned {found.payload.key} for {frame.key}: wrong key or content")

    async def _invalidate(self, index: int, image: bytes) -> None:
        """Advance the external encoder's version through node `index`."""
        self._version += 1
        await self._cluster.nodes[index].invalidator.invalidate(EXTERNAL_ENCODER, str(self._version))

    async def _delete(self, index: int, image: bytes) -> None:
        await self._cluster.nodes[index].writes.delete([digest_of(image)])

    # -- faults -------------------------------------------------------------------------------------------------

    async def _inject(self, fault: str) -> None:
        duration_s = self._rng.expovariate(1 / self._rng.choice(FAULT_DURATIONS_S))
        await self._injector.inject(fault, self._injector.choose_devices(fault), duration_s)

    def _on_fault(self, fault: Fault) -> None:
        """Give up the durable writes on a disk that is lost, since durability promises only that one copy."""
        if fault.kind in (FaultKind.WIPED_DISK, FaultKind.LEAVE):
            for key, (_, disks) in list(self._durable.items()):
                if not disks.isdisjoint(fault.side):
                    del self._durable[key]
                    self._skip("durable put on a lost disk")

    def _on_drop(self, index: int, key: bytes) -> None:
        """Give up a durable write that a full file system has evicted. It was safe from crashes, not from eviction."""
        if self._injector.is_out_of_space(index) and self._durable.pop(key, None) is not None:
            self._skip("durable put on a full file system")

    # -- final checks -------------------------------------------------------------------------------------------

    async def _check_convergence(self) -> None:
        """Wait for the cluster to converge, recording a violation for each timeout, stale entry or missing replica."""
        nodes = self._fleet.running_nodes()
        try:
            await self._cluster.wait_until(self._has_converged, CONVERGENCE_TIMEOUT_S)
        except TimeoutError:
            alive = {n.name: sum(m.state is MemberState.ALIVE for m in n.membership.all()) + 1 for n in nodes}
            versions = {n.name: {e: str(c.version) for e, c in n.versions.table.current().items()} for n in nodes}
            self._record_violation(
                f"no agreement {CONVERGENCE_TIMEOUT_S:g} s after the last fault: {alive} alive, versions {versions}"
            )
        for node in nodes:
            for payload in [await node.store.read(key) for key in node.store.keys()]:  # noqa: SIM118
                if payload is None:
                    continue
                if not node.versions.table.is_current(payload.key.encoder):
                    self._record_violation(f"{node.name} still holds {payload.key}")
                if any(not other.order.allows(payload) for other in nodes):
                    self._record_violation(f"{node.name} still holds {payload.key}, which was removed")
        await self._wait_for_repairs()
        self._check_replicas()

    async def _wait_for_repairs(self) -> None:
        """Wait until all repairs have ended, and record a violation if one does not.

        They must be over at the same time, because one starts another:

        1. A node starts on a failing disk, and the members finish rebalancing without its entries.
        2. Up to 30 s after the fault, the node opens its disk, and the key directories converge.
        3. The node asks for the replicas that it has missed, so the members rebalance again.

        `test_replicas_are_checked_after_the_repair_that_a_reopened_disk_requests` plays this.
        """
        deadline = self._now() + REPAIR_TIMEOUT_S
        busy_at = self._now()
        while self._now() - busy_at < QUIET_S:
            await asyncio.sleep(HOUSEKEEPING_S / 2)
            if repair := self._describe_pending_repair():
                busy_at = self._now()
                if busy_at > deadline:
                    self._record_violation(f"{repair} {REPAIR_TIMEOUT_S:g} s after convergence")
                    return

    def _describe_pending_repair(self) -> str | None:
        for node in self._fleet.running_nodes():
            if node.store.disk_gate.has_failed:
                return f"{node.name} has not opened its disk"
            if node.store.disk is not None and node.store.disk.tier.last_error is not None:
                return f"the disk of {node.name} has not recovered"
            if not node.rebalancer.is_done:
                return f"{node.name} is still rebalancing"
        if not self._cluster.directories_converged():
            return "a key directory is still stale"
        return None

    def _check_replicas(self) -> None:
        """Check that every key is stored on all of its replicas, except those that have only a full memory."""
        nodes = {node.id: node for node in self._fleet.running_nodes()}
        for node in nodes.values():
            for key in node.store.keys():  # noqa: SIM118
                for owner in node.ring().replicas_of(key):
                    store = nodes[owner].store
                    held = node.store.peek(key)
                    is_full = store.memory.evicted["capacity"] or (held and not store.memory.has_space(held))
                    if store.disk is None and is_full:
                        self._skip("replica in a full memory")
                    elif key in store:
                        self._count_event("replica check")
                    else:
                        self._record_violation(
                            f"{node.name} holds {key[:4].hex()}, but its replica {nodes[owner].name} does not"
                        )

    async def _check_durability(self) -> None:
        """Check that every node serves every write that was acknowledged as durable."""
        for node in self._fleet.running_nodes():
            for key, (payload, _) in list(self._durable.items()):  # A read may make a full file system evict one.
                found = await node.lookup.find_and_count(payload.key)
                if key in self._durable and (found is None or found.payload.data != payload.data):
                    self._record_violation(
                        f"{node.name} does not serve {payload.key}, which was acknowledged as durable"
                    )

    async def _close_breakers(self) -> None:
        """Have each node send every member one request, because only a response shows that a member has recovered.

        1. A fault opens a node's circuit breaker for a member, and no request follows.
        2. The next request is the breaker's trial, during which the node asks the next replica for leases.
        3. An image that the member owns gets two leases.

        `test_leases_are_checked_after_the_trials_of_circuit_breakers` plays this.
        """
        key = self._model.key(digest_of(b"trial")).packed
        pairs = itertools.permutations(self._fleet.running_nodes(), 2)
        await asyncio.gather(*(node.peer_selector.has(other.id, [key], DEADLINE_S) for node, other in pairs))

    async def _check_leases(self) -> None:
        """Request new images on all nodes concurrently and check that at most one lease exists at a time.

        Wi-Fi still loses packets. While a connection waits for a retransmission, its node may rightly pass over the
        image's owner, which costs one more encode. See `test_lost_packet_may_cost_a_second_lease`.
        """
        nodes = self._fleet.running_nodes()
        for number in range(LEASED_IMAGES):
            image = b"image that all want %d" % number
            key = self._model.key(digest_of(image))
            requests = asyncio.gather(*(node.lookup.find_and_count(key, image) for node in nodes))
            owner = nodes[0].ring().replicas_of(key.packed)[0]
            leases = 0
            stalled: set[NodeId] = set()
            while not requests.done():
                leases = max(leases, sum(node.leases.is_leased(key.packed) for node in nodes))
                stalled.update(node.id for node in nodes if node.id != owner and not node.peers.is_healthy(owner))
                await asyncio.sleep(0.002)
            await requests
            if leases > 1 + len(stalled):
                self._record_violation(f"{leases} leases to encode one image")
            elif leases > 1:
                self._skip("second lease beside a stalled connection")
            digest = digest_of(image)
            encoded = sum(digest in encoder.encoded for encoder in self._cluster.encoders if encoder is not None)
            self._count_event("concurrently requested image")
            self._count_event("encode of a concurrently requested image", encoded)

    def _has_converged(self) -> bool:
        """Return whether all nodes agree on the ring, versions, tombstones, members and addresses."""
        nodes = self._fleet.running_nodes()
        rings = {(tuple(node.ring().virtual_nodes.items()), node.ring().large_members) for node in nodes}
        current = {
            tuple(sorted((name, now.version) for name, now in node.versions.table.current().items())) for node in nodes
        }
        removed = {node.order.tombstones.checksum for node in nodes}
        return (
            len(rings) == len(current) == len(removed) == 1
            and self._cluster.membership_converged()
            and self._cluster.addresses_converged()
        )

    def _skip(self, check: str) -> None:
        self._count_event(f"skipped check ({check})")

    def _count_event(self, event: str, times: int = 1) -> None:
        self._events[event] += times

    def _record_violation(self, message: str) -> None:
        """Record an invariant violation with the time and seed. Only the first one is reported."""
        if self._violation is None:
            self._violation = InvariantViolation(f"{message}, at {self._now():.3f} s (seed {self._seed})")


def _external_payload(image: bytes, version: int, encoder: str = EXTERNAL_ENCODER) -> payloads.Payload:
    """Return a deterministic payload, different for each version, that stands for client-computed features."""
    key = FeatureKey(digest_of(image), EncoderIdentity.declared(encoder, str(version)))
    digest = digest_of(image + b" %d" % version)
    return payloads.encode(np.frombuffer(digest, np.uint8).astype(np.float32).reshape(4, 8) + 1, key)
