"""Gets, `has` and batches wait by one rule, report misses by one rule, and count once."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest
from edgecache.node.lookup.query import FeatureQuery, RequestTimeout
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.node.peers.peers import FETCH_TIMEOUT_S, NO_WAIT_S
from edgecache.node.writes.batches import PutEntry
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import FakeTier

MINE = EncoderIdentity.declared("mine", "1")
QUERY = FeatureQuery("mine", "1")
SLOW = replace(LINKS["lan"], up_bytes_per_s=1.25e6, down_bytes_per_s=1.25e6)  # 10 Mbit/s
OPTIONS = {"encoder": None, "memory_bytes": 128 << 20}


class SlowTier(FakeTier):
    delay_s = 0.0

    async def get(self, key):
        await asyncio.sleep(self.delay_s)
        return await super().get(key)


def build_entries(count, tokens=1):
    """Return `count` entries of about `tokens` KB."""
    values = np.random.default_rng(0).standard_normal((tokens, 1000), np.float32)
    entry = payloads.encode(values, FeatureKey(bytes(32), MINE), min_fidelity=0.9)
    return [entry.with_key(FeatureKey(digest_of(b"%d" % number), MINE)) for number in range(count)]


async def start_pair(cluster, entries=(), **peer_options):
    """Return a node and its peer, which alone holds `entries`."""
    node, peer = await cluster.start("here", **OPTIONS), await cluster.start("there", **OPTIONS, **peer_options)
    await cluster.join(node, peer)
    await peer.encoders.announce(MINE, 1000)
    await asyncio.sleep(60)  # Rebalancing has finished.
    for entry in entries:
        peer.store.put(entry)
    return node, peer


async def read_batch(node, entries, query=QUERY):
    return await node.reads.get_many([entry.key.digest for entry in entries], query, "", lambda _: asyncio.sleep(0))


async def read(way, node, entries, query=QUERY):
    """Return each entry's outcome, whether it is read singly, with `has` or in a batch."""

    async def read_one(entry):
        digest = entry.key.digest
        result = await (node.reads.locate(digest, query) if way == "has" else node.reads.get(digest, query, ""))
        return "miss" if result.found is None else "hit"

    if way != "batch":
        outcomes = await asyncio.gather(*map(read_one, entries), return_exceptions=True)
        return ["unanswered" if isinstance(each, InconclusiveMiss | RequestTimeout) else each for each in outcomes]
    try:
        _, found, unanswered = await read_batch(node, entries, query)
    except (InconclusiveMiss, RequestTimeout):
        return ["unanswered"] * len(entries)
    digests = [entry.key.digest for entry in entries]
    return ["hit" if each in found else "unanswered" if each in unanswered else "miss" for each in digests]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "count", "tokens"),
    [
        ("get", 20, 150),
        ("get", 2, 3500),
        ("get", 600, 20),
        ("batch", 100, 150),
        ("batch", 2, 3500),
        pytest.param("get", 100, 150, marks=pytest.mark.soak),
        pytest.param("batch", 20, 150, marks=pytest.mark.soak),
        pytest.param("batch", 600, 20, marks=pytest.mark.soak),
    ],
)
@in_virtual_time
async def test_transfer_that_makes_progress_is_not_abandoned(way, count, tokens):
    async with LocalCluster() as cluster:
        node, peer = await start_pair(cluster, entries := build_entries(count, tokens), link=SLOW)
        assert await read(way, node, entries, replace(QUERY, wait_s=0.0)) == ["hit"] * count
        assert node.peer_selector.is_available(peer.id)


@in_virtual_time
async def test_batch_that_times_out_returns_the_entries_that_have_arrived():
    async with LocalCluster() as cluster:
        node, peer = await start_pair(cluster, entries := build_entries(64, 150), link=SLOW)
        for _ in range(4):
            outcomes = await read("batch", node, entries, replace(QUERY, timeout_s=1.0))
            assert set(outcomes) == {"hit", "unanswered"}
        assert 15 < outcomes.count("hit") < 45
        assert node.peer_selector.is_available(peer.id)
        assert node.stats.requests == sum(node.stats.hits.values()) + node.stats.misses == 4 * 64


@in_virtual_time
async def test_long_transfer_leaves_time_to_retry_unanswered_keys():
    async with LocalCluster() as cluster:
        node, _ = await start_pair(cluster, entries := build_entries(64, 150), link=SLOW)
        get_many = node.peers.get_many

        async def skip_last_once(peer, keys, *rest):
            node.peers.get_many = get_many
            return await get_many(peer, keys[:-1], *rest)

        node.peers.get_many = skip_last_once
        assert await read("batch", node, entries) == ["hit"] * 64


@in_virtual_time
async def test_peer_that_hangs_during_a_transfer_is_abandoned():
    async with LocalCluster() as cluster:
        node, peer = await start_pair(cluster, entries := build_entries(64, 150), link=SLOW)
        loop = asyncio.get_running_loop()
        loop.call_later(3, cluster.network.freeze, peer.host)
        started = loop.time()
        assert set(await read("batch", node, entries, replace(QUERY, wait_s=0.0))) == {"hit", "unanswered"}
        assert loop.time() - started < 3 + FETCH_TIMEOUT_S


@pytest.mark.parametrize("way", ["get", "has", "batch"])
@in_virtual_time
async def test_no_wait_limits_the_wait_for_a_hung_peer_and_then_skips_it(way):
    async with LocalCluster() as cluster:
        node, peer = await start_pair(cluster)
        entries, now = build_entries(3), asyncio.get_running_loop().time
        node.store.put(entries[1])
        cluster.network.freeze(peer.host)
        for limit_s in (NO_WAIT_S + 0.01, 0.01):
            started = now()
            assert await read(way, node, entries, replace(QUERY, wait_s=0.0)) == ["unanswered", "hit", "unanswered"]
            assert now() - started < limit_s
        assert (node.stats.requests, node.stats.misses) == ((0, 0) if way == "has" else (6, 4))


@pytest.mark.parametrize("way", ["get", "has", "batch"])
@in_virtual_time
async def test_hung_replica_does_not_hide_another_holder(way):
    async with LocalCluster() as cluster:
        node, hung, other = await cluster.start_many(3, encoder=None, replicas=1)
        await other.encoders.announce(MINE, 1000)
        await asyncio.sleep(60)
        entries = [entry for entry in build_entries(30) if node.ring().replicas_of(entry.key.packed) == (hung.id,)]
        for entry in entries:
            other.store.put(entry)
        await asyncio.sleep(10)  # The directory lists them.
        cluster.network.freeze(hung.host)
        assert set(await read(way, node, entries, replace(QUERY, wait_s=0.0))) == {"hit"}


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("way", ["get", "batch"])
@in_virtual_time
async def test_slow_disk_is_unanswered_and_not_a_miss(way, is_local):
    async with LocalCluster() as cluster:
        node, peer = await start_pair(cluster, disk=(disk := SlowTier()))
        entries, reader = build_entries(41), peer if is_local else node
        disk.entries = {entry.key.packed: bytes(entry.data) for entry in entries[1:]}
        disk.delay_s = 0.8
        assert await read(way, reader, entries[1:], replace(QUERY, wait_s=0.0)) == ["unanswered"] * 40
        assert await read(way, reader, entries) == ["miss"] + ["hit"] * 40


@pytest.mark.parametrize("tier", ["disk", "cloud"])
@in_virtual_time
async def test_batch_keeps_reading_a_tier_that_makes_progress(tier):
    async with LocalCluster() as cluster:
        node = await cluster.start(**OPTIONS, **{tier: (slow := SlowTier())})
        await node.encoders.announce(MINE, 1000)
        entries = build_entries(320)
        slow.entries, slow.delay_s = {entry.key.packed: bytes(entry.data) for entry in entries}, 0.4
        assert await read("batch", node, entries) == ["hit"] * 320


@in_virtual_time
async def test_fill_with_no_wait_returns_before_a_hung_replica_and_reaches_it_later():
    async with LocalCluster() as cluster:
        node, peer = await start_pair(cluster)
        (entry,), now = build_entries(1), asyncio.get_running_loop().time
        cluster.network.freeze(peer.host)
        started = now()
        assert (await node.writes.put(entry, is_fill=True, no_wait=True)).copies == 1
        assert now() - started < NO_WAIT_S + 0.01
        cluster.network.thaw(peer.host)
        await asyncio.sleep(1)
        assert entry.key.packed in peer.store


@in_virtual_time
async def test_key_that_was_put_does_not_turn_the_other_fills_of_its_batch_into_puts():
    async with LocalCluster() as cluster:
        node, entries = await cluster.start(**OPTIONS), build_entries(20)
        await node.encoders.announce(MINE, 1000)
        await node.writes.put(entries[7])
        results = await node.writes.put_many([PutEntry(entry.key, entry, is_fill=True) for entry in entries])
        assert [result.copies for result in results] == [1] * 20
        assert len(node.order.tombstones) == 1
