"""Tests reads from a node's shared memory, including during concurrent writes."""

from __future__ import annotations

import copy
import gc
import os
import random
from functools import partial

import numpy as np
import pytest
from edgecache.client.models import RequestOptions
from edgecache.client.transports.buffer_pool import BufferPool
from edgecache.client.transports.shared_memory import HEARTBEAT_TIMEOUT_NS, SharedMemoryTransport
from edgecache.common import system
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory import shared as node_memory
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import atomics, native, payload
from edgecache.protocol import shared_memory as layout
from edgecache.protocol.codecs import Codec
from edgecache.protocol.features import Source
from edgecache.protocol.input_tensor import FloatType, InputTensor
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.namespaces import Namespace
from xxhash import xxh3_64_intdigest

from tests.client.forked import in_a_process

pytestmark = pytest.mark.skipif(not node_memory._IS_SUPPORTED, reason="this system has no such memory")

ENCODER, OPTIONS = EncoderIdentity.declared("mine", "1"), RequestOptions("mine", None, None)


@pytest.fixture(params=["C", "Python", "another processor"], autouse=True)
def implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run each test with the C extension, without it, and with the fences that non-x86 processors need."""
    if request.param != "Python" and not native.is_built:
        pytest.skip("the C extension was not built")
    if request.param == "Python":
        monkeypatch.setattr(native, "is_built", False)
    if request.param == "another processor":
        monkeypatch.setattr(atomics, "IS_ORDERED", False)
    if not atomics.is_supported():
        pytest.skip("this processor needs the C extension")
    return str(request.param)


class Node:
    """A node's memory and a client that reads it."""

    def __init__(self, capacity_bytes: int = 8 << 20) -> None:
        self.shared = node_memory.SharedMemory(capacity_bytes)
        self.store = MemoryStore(capacity_bytes, LRU(), Arena(capacity_bytes, shared=self.shared))
        self.page = system.create_memory_file("page")
        os.ftruncate(self.page, layout.PAGE_BYTES)
        self.client = SharedMemoryTransport(self.shared.readable, self.page, "n1")
        self.client.record_encoder(OPTIONS, ENCODER, self.client.generation)

    def put(self, image: int, shape: tuple[int, int] = (4, 64), **kwargs) -> payload.Payload:
        array = np.random.default_rng(image).standard_normal(shape, np.float32)
        stored = payload.encode(array, FeatureKey(digest(image), ENCODER), **kwargs)
        self.store.put(stored)
        return stored

    def get(self, image: int, options: RequestOptions = OPTIONS):
        self.shared.heartbeat()
        return self.client.get(digest(image), options)

    def recent_accesses(self) -> int:
        return int.from_bytes(os.pread(self.page, 8, 0), "little")


@pytest.fixture
def node() -> Node:
    return Node()


def digest(image: int) -> bytes:
    return image.to_bytes(32, "big")


def test_read_returns_the_stored_features(node: Node) -> None:
    shapes = [(4, 64), (4, 64), (1, 768), (196, 768), (3, 5), (300, 300)]
    for image, shape in enumerate(shapes):
        stored = node.put(image, shape)
        for _ in range(2):
            found = node.get(image)
            assert np.array_equal(found.array, stored.array())
            assert not found.array.flags.writeable
            assert (found.key, found.fidelity, found.codec) == (stored.key, stored.fidelity, stored.codec.label)
            assert (found.source, found.node, found.dtype, found.note) == (Source.MEMORY, "n1", "float32", {})
            assert repr(found) == repr(copy.copy(found))
    assert node.get(99) is None
    assert node.recent_accesses() == 2 * len(shapes)


@pytest.mark.parametrize("codec", list(Codec))
def test_every_codec_is_read(node: Node, codec: Codec) -> None:
    for image in range(2):
        stored = node.put(image, codec=codec)
        assert np.array_equal(node.get(image).array, stored.array())
        assert np.array_equal(node.get(image).tensor.numpy(), stored.array())


def test_each_tensor_of_a_batch_has_its_own_dtype(node: Node) -> None:
    dtypes = [np.float32, np.float16, np.float32]
    values = np.random.default_rng(0).standard_normal((4, 64))
    for image, dtype in enumerate(dtypes):
        stored = InputTensor(values.astype(dtype), FloatType[dtype.__name__.upper()])
        node.store.put(payload.encode(stored, FeatureKey(digest(image), ENCODER)))
        assert node.get(image).tensor.numpy().dtype == dtype
    hits = node.client.get_many(list(map(digest, range(3))), OPTIONS)
    assert [hit.tensor.numpy().dtype for hit in hits] == dtypes


def test_notes_are_read_and_large_compressed_entries_are_skipped(node: Node) -> None:
    node.put(0)
    node.get(0)
    node.put(1, note={"grid": "3 x 4"})
    assert node.get(1).note == {"grid": "3 x 4"}
    node.store.put(payload.encode(np.ones((64, 64), np.float32), FeatureKey(digest(2), ENCODER)))
    assert node.store.peek(FeatureKey(digest(2), ENCODER).packed).compression
    assert node.get(2) is None


def test_small_compressed_entry_is_read(node: Node) -> None:
    node.put(0)
    node.get(0)
    node.store.put(payload.encode(np.ones((1, 1024), np.float32), FeatureKey(digest(1), ENCODER), exact=True))
    assert node.store.peek(FeatureKey(digest(1), ENCODER).packed).compression
    assert node.get(1).array.sum() == 1024


def test_batch_read(node: Node, implementation: str) -> None:
    stored = [node.put(image) for image in range(20)]
    images = [digest(image) for image in range(20)]
    assert node.get(0) is not None
    assert all(
        np.array_equal(found.array, entry.array()) and found.key == entry.key
        for found, entry in zip(node.client.get_many(images, OPTIONS), stored, strict=True)
    )
    node.shared.heartbeat()
    batch = node.client.get_many_native(images, OPTIONS)
    if implementation == "Python":
        assert not batch
        return
    batch = dict(zip(images, batch, strict=True))
    assert all(np.array_equal(batch[name].array, entry.array()) for name, entry in zip(images, stored, strict=True))
    assert (batch[images[3]].key, batch[images[3]].codec) == (stored[3].key, "int8")
    with pytest.raises(AttributeError, match="no attribute 'colour'"):
        batch[images[3]].colour  # noqa: B018
    node.store.remove(stored[3].key.packed)
    node.put(4, (5, 64))  # This entry has a different shape.
    accesses = node.recent_accesses()
    hits = {name: hit for name, hit in zip(images, node.client.get_many_native(images, OPTIONS), strict=True) if hit}
    assert list(hits) == images[:3] + images[5:]
    assert all(np.array_equal(found.array, stored[images.index(name)].array()) for name, found in hits.items())
    assert hits[images[7]].key == stored[7].key
    assert node.recent_accesses() == accesses + 18
    assert [index for index, hit in enumerate(node.client.get_many(images, OPTIONS)) if hit is None] == [3]
    for invalid in ([images[0][:-1]], []):
        assert not node.client.get_many_native(invalid, OPTIONS)


def test_entry_must_match_the_request_options(node: Node) -> None:
    stored = node.put(1)
    assert node.get(1, RequestOptions("mine", None, stored.fidelity)) is not None
    assert node.get(1, RequestOptions("mine", None, 1.0)) is None
    assert node.get(1, RequestOptions("mine", "2", None)) is None
    assert node.get(1, RequestOptions(None, None, None)) is None
    assert node.get(1, RequestOptions("mine", None, None, Namespace("a-secret-of-its-own"))) is None


def test_new_generation_invalidates_the_resolved_encoder(node: Node) -> None:
    node.put(1)
    before = node.client.generation
    assert node.get(1) is not None
    node.shared.bump_generation()
    assert node.get(1) is None
    node.client.record_encoder(OPTIONS, ENCODER, before)  # This is the response to a request sent before the change.
    assert node.get(1) is None
    node.client.record_encoder(OPTIONS, ENCODER, node.client.generation)
    assert node.get(1) is not None


def test_stale_heartbeat_disables_reads(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put(1)
    now = node_memory.time.monotonic_ns()
    for elapsed_s, is_trusted in (
        (HEARTBEAT_TIMEOUT_NS // 2, True),
        (2 * HEARTBEAT_TIMEOUT_NS, False),
        (-HEARTBEAT_TIMEOUT_NS, False),
    ):
        monkeypatch.setattr(node_memory.time, "monotonic_ns", lambda elapsed_s=elapsed_s: now + elapsed_s)
        assert (node.client.get(digest(1), OPTIONS) is not None) == is_trusted


def test_buffer_is_not_reused_while_referenced(node: Node) -> None:
    for image in range(4):
        node.put(image, (100, 300))
    node.get(0)
    first = node.get(1).array
    part = first[3:5]
    values = first.copy()
    del first
    for image in range(4):
        node.get(image)
    assert np.array_equal(part, values[3:5])
    address = part.ctypes.data - part[0].nbytes * 3
    del part
    gc.collect()
    assert node.get(2).array.ctypes.data == address


def test_idle_buffer_pool_is_emptied() -> None:
    calls = []
    results = BufferPool(calls.append)
    for _ in range(3):
        results.allocate_array(100, 300)
    assert (len(calls), results._free_bytes) == (1, 120_000)
    calls.pop()()  # There were reads in this interval.
    assert (len(calls), results._free_bytes) == (1, 120_000)
    calls.pop()()
    assert (len(calls), results._free_bytes) == (0, 0)

    def closed(_call: object) -> None:
        raise RuntimeError

    results = BufferPool(closed)
    results.allocate_array(100, 300)
    assert results._free_bytes == 0


def read_while_it_changes(reads: int, capacity: int = 12, images: int = 40) -> None:
    """Read constantly replaced entries from two processes and verify every bit."""
    node = Node(32_600 * capacity)  # The size includes each entry's overhead.
    entries = [node.put(image, (100, 300)) for image in range(images)]
    checksums = [xxh3_64_intdigest(np.ascontiguousarray(entry.array())) for entry in entries]

    parent = os.getpid()

    def read(seed: int) -> None:
        rng, found = random.Random(seed), 0
        while found < reads:
            assert os.getppid() == parent
            image = rng.randrange(images)
            features = node.client.get(digest(image), OPTIONS)
            if features is not None:
                found += 1
                assert xxh3_64_intdigest(features.array) == checksums[image]

    children = [in_a_process(partial(read, seed)) for seed in range(2)]
    rng, running, exit_codes = random.Random(9), set(children), []
    while running:
        for _ in range(100):
            node.store.put(entries[rng.randrange(images)])
        node.shared.heartbeat()
        for child in tuple(running):
            pid, status = os.waitpid(child, os.WNOHANG)
            if pid:
                running.discard(child)
                exit_codes.append(status)
    assert exit_codes == [0, 0]
    node.store.check()


@pytest.mark.slow
def test_no_feature_is_torn_under_eviction() -> None:
    read_while_it_changes(2000)


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_no_feature_is_torn_in_a_million_reads(implementation: str) -> None:
    read_while_it_changes(500_000 if implementation == "C" else 25_000)
