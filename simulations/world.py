"""Runs a scenario on real nodes, injecting faults and verifying every response."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np

from ..common.tasks import TaskSet, spawn, start_call
from ..node.eviction.policies import POLICIES
from ..node.lookup.results import FoundFeatures
from ..node.peers.work_sharing.offer_table import DelegationPolicy
from ..node.tiers.cloud.cloud_tier import CloudTier
from ..node.tiers.cloud.queue import WriteQueue, puts_bytes_max
from ..node.tiers.disk.reserve import PLAIN_POLICY
from ..protocol.errors import EdgeCacheError, EncoderUnavailable, InvalidValue
from ..protocol.features import Source
from ..protocol.keys import DIGEST_BYTES, FeatureKey
from .cloud_prefetches import CloudPrefetches
from .cluster import Cluster
from .faults import FAULTS
from .machines import virtual_time
from .machines.cloud import CloudService, Site, SiteRemote
from .machines.devices import DeviceProfile
from .machines.disk import ModeledDisk
from .machines.links import LINKS, parse_link
from .machines.modeled import (
    WAITING_IMAGES_MAX,
    BodyPool,
    CompactMemoryStore,
    DeviceEncoder,
    FeatureModel,
    SizedFeatureModel,
    sample_encode_times,
    sample_hit_times,
)
from .machines.models import get_model
from .machines.network import Host
from .machines.process_memory import freeze_heap, reduce_gc_frequency, use_mmap_for_buffers
from .presence import PresenceTracker
from .record import Meter, Outcome, RunRecord, count_warmup
from .replay import load_requests
from .scenario import Scenario
from .workloads.requests import HOUR_S, Requests

# A request counts as hung after this long, not including encoding. A get with an image waits for peers for a fraction
# of the encode time, and a get without one for up to 2 s.
DEADLINE_S = 4.0
CONVERGENCE_TIMEOUT_S = 90.0
# Each device has one local client. This is the stream ID that the HTTP API would give it (see `docs/storage.md`).
CLIENT_STREAM = "127.0.0.1"
PROGRESS_NODE_SECONDS = 2000.0


class InvariantViolation(EdgeCacheError):
    """A simulated cluster violated one of its guarantees."""


_OUTCOMES = {
    Source.MEMORY: Outcome.MEMORY,
    Source.DISK: Outcome.DISK,
    Source.PEER: Outcome.PEER,
    Source.CLOUD: Outcome.CLOUD,
    Source.ENCODER: Outcome.ENCODER,
}


def simulate(
    scenario: Scenario,
    progress: Callable[[float, str], None] = lambda fraction, status: None,
    requests: Requests | None = None,
) -> RunRecord:
    """Run `scenario` on virtual time and return its measurements.

    `progress` receives the completed fraction and a status text. If given, `requests` replaces the scenario's workload.

    Raises:
        InvariantViolation: If a check fails. The message includes the seed.
    """
    use_mmap_for_buffers()
    world = World(scenario, load_requests(scenario) if requests is None else requests, progress)
    with reduce_gc_frequency(), _suppress_logging():
        return virtual_time.run(world.run())


def estimate_cpu_s(nodes: int, duration_s: float, requests: int) -> float:
    """Estimate the cost of a run. On a 2 GHz Xeon, an idle node takes about 0.2 ms per second and a request 4 ms."""
    return nodes * duration_s * 2e-4 + requests * 4e-3


@contextmanager
def _suppress_logging() -> Iterator[None]:
    """Suppress the nodes' log messages, since failures are injected on purpose."""
    logger = logging.getLogger("edgecache")
    before = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(before)


class World:
    """A running simulation: the cluster, its cloud, its workload and the operations that faults use."""

    def __init__(
        self,
        scenario: Scenario,
        requests: Requests,
        progress: Callable[[float, str], None] = lambda fraction, status: None,
        *,
        device: DeviceProfile | None = None,
        ids: Sequence[str] = (),
        delegate: DelegationPolicy = DelegationPolicy.ALWAYS,
    ) -> None:
        """Set up a simulation. To compare it with real nodes, pass their `device` profile, `ids` and `delegate`."""
        if not len(requests):
            raise InvalidValue(f"{scenario.workload} has no request within {scenario.hours:g} h")
        self.devices = scenario.nodes
        self.minutes = float(requests.times[-1]) / 60 if scenario.is_log else scenario.hours * 60
        self.rng = random.Random(f"{scenario.seed}:faults")
        self._scenario = scenario
        self._requests = requests
        self._progress = progress
        self._device = device or scenario.profile
        self._hit_times_s = sample_hit_times(self._device.answer_s, scenario.seed)
        profiles = [self._device_profile(index) for index in range(self.devices)]
        slowest_s = max(profile.encode_s[scenario.timed_model] for profile in profiles)
        self._deadline_s = DEADLINE_S + (WAITING_IMAGES_MAX + 1) * slowest_s
        self._bodies = BodyPool()
        self._models: dict[str, FeatureModel] = {}
        self._versions = ["1"] * self.devices
        self.site = Site(LINKS[scenario.uplink], CloudService(), self._bodies, scenario.seed, scenario.cloud_ms)
        has_reserve = scenario.policy != PLAIN_POLICY
        # A full table would reserve 80 MB per disk. No run comes near this many entries, even with two versions.
        entries_max = 2**16 + 4 * len(requests)
        self._disks = [
            ModeledDisk(scenario.disk_of(index), each, self._bodies, has_reserve=has_reserve, entries_max=entries_max)
            for index, each in enumerate(profiles)
        ]
        self.cluster = Cluster(
            self.devices,
            ids=ids,
            seed=scenario.seed,
            copies=scenario.replicas,
            encoder=lambda index: self._create_encoder(index),
            link=lambda index: parse_link(scenario.link),
            memory=lambda index: CompactMemoryStore(
                scenario.memory_of(index), POLICIES[scenario.policy](scenario.memory_of(index)), self._bodies
            ),
            disk=lambda index: self._disks[index] if scenario.disk_of(index) else None,
            cloud=lambda index: self._create_cloud_tier(index) if scenario.cloud else None,
            pack=lambda index: self._model(self._versions[index]).pack,
            delegate=delegate,
            standalone=scenario.standalone,
        )
        # A simulated image is just its digest. Pad it to a realistic size if it may be delegated.
        self._image_padding = b"" if scenario.standalone else bytes(max(0, scenario.image_bytes - DIGEST_BYTES))
        count = len(requests)
        self.record = RunRecord(scenario, requests, np.full(count, -1, np.int8), np.zeros(count))
        self.record.presence = np.zeros(count, np.int8)
        self._presence = PresenceTracker(self.cluster)
        self._cloud_prefetches = CloudPrefetches(self.cluster)
        self._keys: dict[tuple[int, str], FeatureKey] = {}
        self._violation: InvariantViolation | None = None
        self._started_at = 0.0
        self._sent = 0
        self._encoded_before = [0] * self.devices
        self._canceled_before = [0.0] * self.devices

    # -- the run ------------------------------------------------------------------------------------------------

    async def run(self) -> RunRecord:
        """Replay the workload with the scenario's faults, check recovery, and return the measurements."""
        async with self.cluster as cluster:
            for index in range(self.devices):
                cluster.network.host(f"n{index}").access.message_s = self._device_profile(index).message_s
            freeze_heap()
            self._started_at = asyncio.get_running_loop().time()
            self._progress(0.0, f"{self.devices} devices connected")
            faults = [start_call(FAULTS[name](self)) for name in self._scenario.faults]
            sampler = spawn(self._read_meter_hourly())
            ticker = spawn(self._report_idle_progress())
            filler = spawn(self._fill_bucket())
            await self._send_requests()
            ticker.cancel()
            filler.cancel()
            self._progress(1.0, "all requests completed")
            await asyncio.sleep(max(0.0, self.minutes * 60 - self._elapsed_s() if faults else 0.0))
            sampler.cancel()
            await self._stop_faults(faults)
            if faults and not self._scenario.standalone:
                await self._check_convergence()
            self._record_totals()
        return self.record

    async def _send_requests(self) -> None:
        """Send each request at its scheduled time without waiting for earlier responses (open-loop load)."""
        loop = asyncio.get_running_loop()
        times = self._requests.times.tolist()
        in_flight: TaskSet[None] = TaskSet()
        first_warm = count_warmup(self._requests)
        for index, at in enumerate(times):
            wait_s = self._started_at + at - loop.time()
            if wait_s > 0:
                await asyncio.sleep(wait_s)
            if self._violation is not None:
                raise self._violation
            if index == first_warm:
                self.record.warmup_meter = self._measure_usage()
            in_flight.start(self._send_request(index))
            self._sent += 1
            if index % 256 == 0:
                self._report_progress()
        while in_flight:
            await asyncio.wait(tuple(in_flight))
        if self._violation is not None:
            raise self._violation

    async def _send_request(self, index: int) -> None:
        """Send request `index` of the workload, verify the response, and record its outcome and latency."""
        device = int(self._requests.devices[index])
        if not self.cluster.is_running(device):
            self.record.outcomes[index] = Outcome.DOWN
            return
        node, version = self.cluster.nodes[device], self._versions[device]
        key = self._key(int(self._requests.images[index]), version)
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        outcome = Outcome.FAILED
        found, failure = None, None
        self.record.presence[index] = self._presence.start_request(key.packed)
        try:
            found = await node.lookup.find_and_count(key, key.digest + self._image_padding, stream=CLIENT_STREAM)
        except EncoderUnavailable:
            pass
        except Exception as error:  # Report every error together with the seed.
            failure = error
        elapsed_s = loop.time() - sent_at
        is_down = self.cluster.nodes[device] is not node or not self.cluster.is_running(device)
        self._presence.finish_request(key.packed, is_served=found is not None and not is_down)
        if is_down:
            self.record.outcomes[index] = Outcome.DOWN
            return
        if failure is not None:
            self._record_violation(f"device {device} raised {failure!r}")
        if found is not None:
            outcome = _OUTCOMES[found.source]
            self._check_response(found, key, version)
            self._cloud_prefetches.record_response(node, found)
        if elapsed_s > self._deadline_s:
            self._record_violation(f"device {device} waited {elapsed_s:.2f} s for a response")
        self.record.outcomes[index] = outcome
        answer_s = next(self._hit_times_s) if outcome is Outcome.MEMORY else self._device.answer_s
        self.record.latencies[index] = elapsed_s + answer_s

    async def _fill_bucket(self) -> None:
        """Add the library, and then each image as another site uploads it. Skip those that nobody here requests."""
        requests = self._requests
        if not self._scenario.cloud:
            return
        images = np.unique(requests.images)
        if requests.in_library is not None:
            for image in images[requests.in_library[images]].tolist():
                self._add_to_bucket(image, is_packed=True)
        if requests.shared_at is None:
            return
        # The other site encodes the image, checks that the bucket lacks it, and uploads it.
        delay_s = self._device.encode_s[self._scenario.timed_model] + 2 * self.site.latency_s
        images = images[np.isfinite(requests.shared_at[images])]
        for image in images[np.argsort(requests.shared_at[images], kind="stable")].tolist():
            if (wait_s := float(requests.shared_at[image]) + delay_s - self._elapsed_s()) > 0:
                await asyncio.sleep(wait_s)
            self._add_to_bucket(image, is_packed=False)

    def _add_to_bucket(self, image: int, *, is_packed: bool) -> None:
        """Add features from the first encoder version, because faults upgrade only this site."""
        model, key = self._model("1"), self._key(image, "1")
        if key.packed not in self.site:
            self.site.add(key.packed, model.pack(model.placeholder, key).data, is_packed=is_packed)

    async def _report_idle_progress(self) -> None:
        """Keep the progress display moving through gaps in the workload."""
        while True:
            await asyncio.sleep(PROGRESS_NODE_SECONDS / self.devices)
            self._report_progress()

    def _report_progress(self) -> None:
        done = estimate_cpu_s(self.devices, self._elapsed_s(), self._sent)
        total = estimate_cpu_s(self.devices, float(self._requests.times[-1]), len(self._requests))
        self._progress(min(1.0, done / total), f"{self._elapsed_s() / HOUR_S:.1f} h, {self._sent:,} requests")

    async def _read_meter_hourly(self) -> None:
        while True:
            await asyncio.sleep(HOUR_S)
            self._read_meter()

    def _read_meter(self) -> None:
        """Append the current resource usage totals to the record."""
        self.record.meters.append(self._measure_usage())

    def _measure_usage(self) -> Meter:
        hosts = self._hosts()
        return Meter(
            encodes=sum(self._encode_counts()),
            helper_encodes=sum(self._encode_counts()[self._scenario.devices :]),
            lan_sent=sum(host.bytes_sent for host in hosts),
            lan_received=sum(host.bytes_received for host in hosts),
            uplink_up=self.site.bytes_up,
            uplink_down=self.site.bytes_down,
            store_usd=self.site.store_cost_usd(),
            stored_bytes=self.site.bytes_stored,
            canceled_encodes=sum(self._canceled_encodes()),
            helper_canceled_encodes=sum(self._canceled_encodes()[self._scenario.devices :]),
        )

    def _hosts(self) -> list[Host]:
        return [self.cluster.network.host(f"n{index}") for index in range(self.devices)]

    def _encode_counts(self) -> list[int]:
        """Return the number of images that each device has encoded, including before upgrades."""
        current = [len(encoder.encoded) if encoder is not None else 0 for encoder in self.cluster.encoders]
        return [before + count for before, count in zip(self._encoded_before, current, strict=True)]

    def _canceled_encodes(self) -> list[float]:
        """Return the work that each device has spent on canceled encodes, including before upgrades."""
        current = [encoder.canceled_encodes if encoder is not None else 0.0 for encoder in self.cluster.encoders]
        return [before + work for before, work in zip(self._canceled_before, current, strict=True)]

    async def _stop_faults(self, faults: list[asyncio.Task[None]]) -> None:
        """Cancel the fault tasks, record their errors, and restore the network and all devices."""
        for name, fault in zip(self._scenario.faults, faults, strict=True):
            if fault.done() and (error := fault.exception()) is not None:
                self._record_violation(f"{name} raised {error!r}")
            fault.cancel()
        await asyncio.gather(*faults, return_exceptions=True)
        self.heal()
        self.heal_cloud()
        for device in range(self.devices):
            self.slow_down(device, 0.0)
            await self.restart(device)

    def _record_totals(self) -> None:
        self._read_meter()
        hosts = self._hosts()
        self.record.encodes = np.array(self._encode_counts(), np.int64)
        self.record.bytes_sent = np.array([host.bytes_sent for host in hosts], np.int64)
        self.record.bytes_received = np.array([host.bytes_received for host in hosts], np.int64)
        self.record.delegated = sum(node.stats.delegated_out for node in self.cluster.nodes)
        self.record.evictions = sum(node.store.memory.evictions for node in self.cluster.nodes)
        prefetch = [counts for node in self.cluster.nodes for counts in node.status.counters()["prefetch"].values()]
        self.record.prefetched = sum(counts["issued"] for counts in prefetch)
        self.record.prefetch_hits = sum(counts["used"] for counts in prefetch)
        self.record.cloud_prefetch_hits = self._cloud_prefetches.hits

    def _key(self, image: int, version: str) -> FeatureKey:
        """Return the cache key of image number `image` under an encoder version, memoizing the result."""
        key = self._keys.get((image, version))
        if key is None:
            key = self._keys[image, version] = self._model(version).key(self._requests.digest(image))
        return key

    def _model(self, version: str) -> FeatureModel:
        """Return the feature model for an encoder version, creating it on first use."""
        if version not in self._models:
            self._models[version] = self._create_model(version)
        return self._models[version]

    def _create_model(self, version: str) -> FeatureModel:
        if (sizes := self._requests.entry_sizes) is None:
            return FeatureModel(*get_model(self._scenario.model).shape, version=version)
        by_digest = {self._requests.digest(image): size for image, size in enumerate(sizes.tolist())}
        return SizedFeatureModel(by_digest, version=version)

    def _device_profile(self, index: int) -> DeviceProfile:
        return self._device if index < self._scenario.devices else self._scenario.profile_of(index)

    def _create_encoder(self, index: int) -> DeviceEncoder | None:
        if self._scenario.no_encoder and index < self._scenario.devices:
            return None
        encode_s = self._device_profile(index).encode_s[self._scenario.timed_model]
        model = self._model(self._versions[index])
        times_s = sample_encode_times(encode_s, self._scenario.seed, index)
        lanes = self._device_profile(index).lanes(self._scenario.timed_model)
        return DeviceEncoder(
            model, encode_s, lambda image: image[:DIGEST_BYTES], is_packed_later=True, times_s=times_s, lanes=lanes
        )

    def _create_cloud_tier(self, index: int) -> CloudTier:
        return CloudTier(
            SiteRemote(self.site),
            now=asyncio.get_running_loop().time,
            rng=random.Random(f"{self._scenario.seed}:{index}:cloud"),
            queue=WriteQueue(puts_bytes_max(self._scenario.memory_of(index))),
        )

    # -- invariants ---------------------------------------------------------------------------------------------

    def _check_response(self, found: FoundFeatures, key: FeatureKey, version: str) -> None:
        """Record a violation unless `found` has the requested key and the expected features."""
        if found.payload.key != key:
            self._record_violation(f"{found.node} returned {found.payload.key} for {key}")
        elif not self._model(version).matches(found.payload, key.digest):
            self._record_violation(f"{found.node} returned the wrong features for {key}")

    async def _check_convergence(self) -> None:
        """Raise `InvariantViolation` unless the nodes agree on members and ring and store no invalidated entries."""
        try:
            await self.cluster.wait_until(self.cluster.membership_converged, CONVERGENCE_TIMEOUT_S)
        except TimeoutError:
            self._record_violation(f"members do not agree {CONVERGENCE_TIMEOUT_S:g} s after the last fault")
        rings = {(tuple(node.ring().virtual_nodes.items()), node.ring().large_members) for node in self.cluster.nodes}
        if len(rings) != 1:
            self._record_violation(f"{len(rings)} different rings after the last fault")
        for node in self.cluster.nodes:
            for payload in node.store.memory:
                if not node.versions.table.is_current(payload.key.encoder):
                    self._record_violation(f"{node.name} still holds {payload.key}")
        if self._violation is not None:
            raise self._violation

    def _record_violation(self, message: str) -> None:
        """Record an invariant violation with the time and seed. Only the first one is reported."""
        if self._violation is None:
            seed = self._scenario.seed
            self._violation = InvariantViolation(
                f"{message}, {self._elapsed_s():.3f} s after the start (--seed {seed})"
            )

    # -- fault injection -----------------------------------------------------------------------------------------

    async def wait(self, *, minutes: float) -> None:
        """Sleep for `minutes` of virtual time."""
        await asyncio.sleep(minutes * 60)

    async def any_running_device(self) -> int:
        """Return the index of a random running device, waiting for one if all are down."""
        while not (running := [index for index in range(self.devices) if self.cluster.is_running(index)]):
            await self.wait(minutes=0.1)
        return self.rng.choice(running)

    async def crash(self, device: int) -> None:
        """Cut the device's power, unless it is already down."""
        if self.cluster.is_running(device):
            await self.cluster.crash(device)

    async def leave(self, device: int) -> None:
        """Shut the device down gracefully, unless it is already down."""
        if self.cluster.is_running(device):
            await self.cluster.leave(device)

    async def restart(self, device: int) -> None:
        """Start the device, unless it is already running."""
        if not self.cluster.is_running(device):
            await self.cluster.restart(device)

    def upgrade(self, device: int, version: str) -> None:
        """Install another encoder version on a device that is down."""
        previous = self.cluster.encoders[device]
        if previous is not None:
            self._encoded_before[device] += len(previous.encoded)
            self._canceled_before[device] += previous.canceled_encodes
        self._versions[device] = version
        self.cluster.encoders[device] = self._create_encoder(device)

    async def invalidate_all_but(self, version: str) -> None:
        """Invalidate every encoder version except `version`, through a random node or on every standalone node."""
        chosen = await self.any_running_device()
        for device in filter(self.cluster.is_running, range(self.devices) if self._scenario.standalone else [chosen]):
            await self.cluster.nodes[device].invalidator.invalidate(self._model(version).identity.name, version)

    def cut_into_halves(self) -> None:
        """Partition the devices into two random halves."""
        shuffled = self.rng.sample(range(self.devices), self.devices)
        for one in shuffled[: self.devices // 2]:
            for other in shuffled[self.devices // 2 :]:
                self.cluster.network.cut(f"n{one}", f"n{other}")

    def heal(self) -> None:
        """End all network partitions."""
        self.cluster.network.heal()

    def slow_down(self, device: int, extra_delay_s: float) -> None:
        """Delay all messages to and from the device."""
        self.cluster.network.slow_down(f"n{device}", extra_delay_s)

    def cut_cloud(self) -> None:
        """Make the cloud unreachable."""
        self.site.cut()

    def heal_cloud(self) -> None:
        """Make the cloud reachable again."""
        self.site.heal()

    def _elapsed_s(self) -> float:
        return asyncio.get_running_loop().time() - self._started_at
