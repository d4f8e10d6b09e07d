"""A node without a network: a real Lookup over a real store, with scripted peers and a scripted encoder."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Any

import msgspec
import numpy as np
from edgecache.common.stats import Stats
from edgecache.node import status
from edgecache.node.catalog.version_table import InvalidationResult
from edgecache.node.catalog.versions import Versions
from edgecache.node.encoders.selector import EncoderSelector
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import EvictionPolicy
from edgecache.node.lookup.lookup import Lookup
from edgecache.node.members.membership import Membership
from edgecache.node.members.ring import Ring
from edgecache.node.members.ring_history import RingHistory
from edgecache.node.members.rumor_queue import RumorQueue
from edgecache.node.monitoring.monitor import Monitor
from edgecache.node.peers.cost_model import CostModel
from edgecache.node.peers.lease_coordinator import LeaseCoordinator
from edgecache.node.peers.lease_table import LeaseGrant
from edgecache.node.peers.peer_selector import PeerSelector
from edgecache.node.peers.peers import Reply
from edgecache.node.peers.stream_ids import StreamIds
from edgecache.node.placement.replicator import Replicator
from edgecache.node.prefetch.feed import PrefetchFeed
from edgecache.node.requests.uploads import Uploads
from edgecache.node.similarity.cluster_search import ClusterSimilarity
from edgecache.node.similarity.index import SimilarityIndex
from edgecache.node.similarity.label_store import LabelStore
from edgecache.node.store.memory.memory_store import MemoryStore
from edgecache.node.store.tiered_store import TieredStore
from edgecache.node.validity.admission import ValidityChecker
from edgecache.node.validity.conversions import ConversionTable
from edgecache.node.validity.retention import Retention
from edgecache.node.validity.sweeper import Sweeper
from edgecache.node.validity.write_order import WriteOrder, clear_name
from edgecache.node.writes.coordinator import WriteCoordinator
from edgecache.node.writes.local_writer import LocalWriter
from edgecache.protocol import messages
from edgecache.protocol.conversion import Conversion
from edgecache.protocol.errors import EncoderUnavailable
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.payload import Payload, read_entry_version
from numpy.typing import NDArray

OWN = EncoderIdentity("edgecache/tiny", "1", sha256(b"weights").digest())


class FakePeers:
    """Peers that respond immediately with the entries that a test gives them."""

    def __init__(self) -> None:
        self.entries: dict[str, dict[bytes, Payload]] = {}
        self.lists: dict[bytes, list[str]] = {}
        self.unresponsive: set[str] = set()

    def peer_ids(self) -> Sequence[str]:
        return list(self.entries)

    def reported_holders(self, key: bytes) -> Sequence[str]:
        return self.lists.get(key, ())

    def unsynced_peers(self) -> Sequence[str]:
        return list(self.entries)

    def is_healthy(self, node: str) -> bool:
        return node not in self.unresponsive

    def is_sending(self, node: str) -> bool:
        return False

    def name(self, node: str) -> str:
        return f"the {node}"

    async def get(self, node: str, key: bytes, timeout_s: float) -> Reply | None:
        return Reply(self.entries[node].get(key)) if node not in self.unresponsive else None

    async def claim(self, node: str, key: bytes, encode_s: float, timeout_s: float) -> Reply | None:
        held = self.entries[node].get(key)
        return Reply(held, LeaseGrant(2 * encode_s) if held is None else None)

    async def wait_for(self, node: str, key: bytes, timeout_s: float) -> Reply | None:
        return Reply(self.entries[node].get(key))

    async def release(self, node: str, key: bytes, timeout_s: float) -> None:
        pass

    async def get_many(self, node: str, keys: Sequence[bytes], timeout_s: float) -> dict[bytes, Payload | None] | None:
        return None if node in self.unresponsive else {key: self.entries[node].get(key) for key in keys}

    def describe_unreachable(self) -> Sequence[str]:
        return ()

    async def has(self, node: str, keys: Sequence[bytes], timeout_s: float) -> set[bytes] | None:
        return set(keys) & set(self.entries[node]) if node in self.entries and node not in self.unresponsive else None

    async def put(self, node, payload, age_s, timeout_s, previous=None):
        self.entries[node][payload.key.packed] = payload
        return messages.Applied(1, 0 if previous is None else payload.stamp)

    async def find_similar(
        self,
        node: str,
        key: bytes,
        mean: NDArray[np.float32],
        count: int,
        timeout_s: float,
        pooling: str,
        where: object,
    ) -> messages.SimilarResult | None:
        return None

    async def send(self, node, write):
        if node in self.unresponsive:
            return None
        gone = [key for key in self.entries[node] if key in write.names or key[:32] in write.names]
        for key in gone:
            del self.entries[node][key]
        return messages.Applied(len(gone), write.stamp)


class FakeRings(RingHistory):
    """A ring of this node and the current fake peers, without history."""

    def __init__(self, me: str, peers: FakePeers) -> None:
        super().__init__(Membership(me, "boot", RumorQueue()), 1 << 30, 2, time.monotonic)
        self._me = me
        self._peers = peers

    def ring(self) -> Ring:
        return Ring(dict.fromkeys([self._me, *self._peers.entries], 1 << 30), replicas=2)


class FakeEncoder:
    """A deterministic encoder with output shape (4, 8). It waits for `gate` and then raises `error`, if set."""

    is_finishing = False

    def __init__(self) -> None:
        self.images: list[bytes] = []
        self.error: Exception | None = None
        self.gate = asyncio.Event()
        self.gate.set()
        self.called = asyncio.Event()

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        self.images.append(image)
        self.called.set()
        await self.gate.wait()
        if self.error is not None:
            raise self.error
        return features_of(image)


def features_of(image: bytes) -> NDArray[np.float32]:
    """Return the float32 (4, 8) features that `FakeEncoder` computes for `image`."""
    seed = int.from_bytes(sha256(image).digest()[:8], "little")
    return np.random.default_rng(seed).standard_normal((4, 8), dtype=np.float32)


class FakeTier:
    """A scriptable disk or cloud tier. Each read is recorded and waits for `gate`."""

    def __init__(self, capacity_bytes: int = 1 << 30) -> None:
        self.entries: dict[bytes, bytes] = {}
        self.capacity_bytes = capacity_bytes
        self.queued_bytes = 0
        self.error: OSError | None = None
        self.accepts_writes = True
        self.is_durable = True
        self.is_closed = False
        self.reads: list[bytes] = []
        self.reading = 0
        self.reading_max = 0
        self.removed: list[bytes] = []
        self.withdrawn: list[bytes] = []
        self.touched: list[bytes] = []
        self.last_error: str | None = None
        self.reprieve: Callable[[bytes], bool] = lambda key: False
        self.on_drop: Callable[[bytes], None] | None = None
        self.evictions = 0
        self.written_bytes = 0
        self.gate = asyncio.Event()
        self.gate.set()

    @property
    def used_bytes(self) -> int:
        return sum(map(len, self.entries.values()))

    @property
    def file_bytes(self) -> int:
        return self.capacity_bytes

    def __len__(self) -> int:
        return len(self.entries)

    def __contains__(self, key: object) -> bool:
        return key in self.entries

    def __iter__(self) -> Iterator[bytes]:
        return iter(list(self.entries))

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        return [key for key in self.entries if key.startswith(digest)]

    def count_of(self, encoder: bytes) -> int:
        return sum(key.endswith(encoder) for key in self.entries)

    async def get(self, key: bytes) -> bytes | None:
        self.reads.append(key)
        self.reading += 1
        self.reading_max = max(self.reading, self.reading_max)
        data = self.entries.get(key)
        try:
            await self.gate.wait()
        finally:
            self.reading -= 1
        if self.error is not None:
            raise self.error
        return data

    def put(self, key: bytes, data: memoryview) -> bool:
        if self.accepts_writes:
            self.entries[key] = bytes(data)
            self.written_bytes += len(data)
        return self.accepts_writes

    def remove(self, key: bytes) -> bool:
        self.removed.append(key)
        return self.entries.pop(key, None) is not None

    def remove_image(self, digest: bytes) -> int:
        self.removed.append(digest)
        return sum(self.remove(key) for key in self.keys_of_image(digest))

    # The cloud tier's interface.

    is_degraded = False
    miss_latency_s = 0.0
    is_available = False  # Disables background repair.

    def mark_missing(self, key):
        pass

    def set_fallback_encoders(self, known: Callable[[], Iterable[EncoderIdentity]]) -> None:
        pass

    def should_query(self, key: bytes, encode_s: float | None) -> bool:
        return True

    def is_known_missing(self, key: bytes) -> bool:
        return self.error is None and self.gate.is_set() and key not in self.entries

    async def has(self, key: bytes) -> bool:
        return key in self.entries

    async def encoders(self) -> list[EncoderIdentity]:
        return []

    async def has_encoder(self, encoder: bytes) -> bool:
        return self.count_of(encoder) > 0

    def cancel_uploads(self, name: bytes) -> None:
        self.withdrawn.append(name)

    async def remove_and_wait(self, names: Sequence[bytes], timeout_s: float, stamp: int = 0) -> int:
        return sum(self.remove(name) if len(name) == 64 else self.remove_image(name) for name in names)

    def remove_encoder(self, encoder: bytes) -> None:
        self.entries = {key: data for key, data in self.entries.items() if not key.endswith(encoder)}

    def counters(self) -> Mapping[str, Any]:
        return {"state": "closed"}

    # The disk tier's interface.

    async def flush(self, key: bytes | None = None) -> bool:
        return self.is_durable and (key is None or key in self.entries)

    def size_of(self, key):
        return len(self.entries.get(key, b""))

    def entry_version_of(self, key):
        return read_entry_version(self.entries[key]) if key in self.entries else None

    async def ready(self) -> None:
        await asyncio.sleep(0)

    def touch(self, key: bytes) -> None:
        self.touched.append(key)

    index_bytes = 0

    def encoder_digests(self):
        return list(dict.fromkeys(key[32:] for key in self.entries))

    def scan(self, encoders=None, select=None):
        yield list(self.entries)

    async def read_many(self, keys):
        return [None] * len(keys)

    def get_nowait(self, key):
        return None

    async def wait_for_backlog(self):
        pass

    async def ranked_keys(self):
        return self.scan()

    async def recent_accesses(self):
        return iter(())

    async def close(self) -> None:
        self.is_closed = True


class FakeNode:
    """A node that exposes its components to tests."""

    def __init__(
        self,
        name: str = "camera-1",
        *,
        own: EncoderIdentity | None = OWN,
        capacity: int = 1 << 20,
        disk: FakeTier | None = None,
        cloud: FakeTier | None = None,
        conversions: Sequence[Conversion] = (),
        policy: EvictionPolicy[bytes] | None = None,
        delegation: Any = None,
    ) -> None:
        self.name = name
        self.id = sha256(name.encode()).hexdigest()[:32]
        self.peers = FakePeers()
        self.encoder = FakeEncoder()
        self.own = own
        self.own_error: EncoderUnavailable | None = None
        self.serving: tuple[bool, dict[str, str]] = (True, {"memory": "ok"})
        self.http = "http://127.0.0.1:1"  # Nothing listens on this port.
        self.other_members: list[dict[str, Any]] = []
        self.stats = Stats()
        self.store = TieredStore(
            MemoryStore(capacity, LRU() if policy is None else policy), disk=disk, cloud=cloud, hour=lambda: 9
        )
        self.monitor = Monitor(self.stats, self.store, time.monotonic)
        self.stats.observer = self.monitor.meter
        self.versions = Versions(own, count_entries=self.store.count_of)
        self.order = WriteOrder(random.Random(1))
        self.rings = FakeRings(self.id, self.peers)
        self.selector = PeerSelector(
            self.id,
            peers=self.peers,
            rings=self.rings,
            costs=CostModel(),
            rng=random.Random(name),
            now=time.monotonic,
        )
        self.leases = LeaseCoordinator(self.selector, peek=self.store.peek, now=time.monotonic)
        self.validity = validity = ValidityChecker(self.versions, self.order, ConversionTable(conversions), Retention())
        self.sweep = Sweeper(validity, self.store)
        self.replicator = Replicator(self.selector, time.monotonic)
        self.writer = LocalWriter(self.store, validity, self.sweep, self.leases, self.replicator, time.monotonic)
        self.streams: list[str] = []
        streams = StreamIds()
        self.encoders = self.invalidator = self.reachability = self
        self.has_caught_up = self.is_restored = asyncio.Event()
        self.is_restored.set()
        self.lookup = Lookup(
            name=name,
            store=self.store,
            selector=self.selector,
            leases=self.leases,
            replicator=self.replicator,
            streams=streams,
            writer=self.writer,
            validity=validity,
            reachability=self,
            encoder=None if own is None else self.encoder,
            delegator=delegation,
            now=time.monotonic,
            stats=self.stats,
            feed=PrefetchFeed(lambda stream, key: self.streams.append(stream)),
        )
        self.writes = WriteCoordinator(
            store=self.store,
            selector=self.selector,
            replicator=self.replicator,
            writer=self.writer,
            validity=validity,
            sender=self.peers,
            persistence=self,
            streams=streams,
            reachability=self,
            now=time.monotonic,
            stats=self.stats,
        )
        self.labels = LabelStore(self.lookup, self.writes, validity)
        index = SimilarityIndex(self.store, self.order.stamp_of_packed)
        self.similarity = ClusterSimilarity(index, self.selector, self.labels)
        self.encoder_selector = EncoderSelector(self.versions, self, self, self)
        self.uploads = Uploads(self.versions, self, self.encoder_selector, self.writes)

    def miss_error(self):
        return None

    is_writable = True

    async def wait_until_writable(self):
        pass

    async def save_writes(self):
        return True

    async def clear(self, name, *, by):
        return await self.writes.delete([clear_name(name)], by)

    async def local_identity(self) -> EncoderIdentity | None:
        if self.own_error is not None:
            raise self.own_error
        if self.own is not None:
            self.versions.registry.set_local(self.own)
        return self.own

    async def fetch_cloud_encoders(self, name: str | None, version: str | None) -> bool:
        return False

    async def wait_for_initial_sync(self) -> None:
        pass

    async def refresh_usage(self) -> None:
        pass

    async def announce(self, encoder: EncoderIdentity, dim: int = 0) -> None:
        self.versions.registry.register_put(encoder, dim)

    async def invalidate(self, name: str, version: str, *, immediately: bool, by: str) -> InvalidationResult:
        self.versions.table.make_current(name, version, by)
        gone = self.store.sweeps.remove_outdated(self.versions.table.is_current, self.versions.registry.known())
        return InvalidationResult(version, is_current=True, dropped=gone)

    def is_serving(self) -> tuple[bool, Mapping[str, str]]:
        return self.serving

    def cluster(self) -> dict[str, Any]:
        me = {
            "id": self.id, "name": self.name, "http": self.http, "peer": "127.0.0.1:7441", "state": "alive",
            "capacity_bytes": self.store.capacity_bytes, "used_bytes": self.store.used_bytes, "boot": "b" * 32,
        }  # fmt: skip
        node = me | {"issues": msgspec.to_builtins(self.monitor.poll_issues())}
        return {"node": node, "members": [me, *self.other_members], "ring": {"copies": 2}, "encoders": []}

    async def activities(self):
        return {self.id: status.summarize_activity(self.stats, "", 0.1, self.monitor.report())}

    def counters(self) -> dict[str, Any]:
        return status.collect_stats(self.stats, self.store, peer_connections=0) | self.monitor.counters()
