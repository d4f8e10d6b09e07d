"""Which peers a lookup asks, and how long it waits for them."""

import asyncio
import math
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import islice, product
from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.peers.cost_model import FETCH_SAMPLES_MIN
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS, parse_link
from edgecache.simulations.machines.virtual_time import in_virtual_time


def store_on_peer(cluster, number, tokens=1):
    key = FeatureKey(bytes([number]) * 32, EncoderIdentity.declared("mine", "1"))
    features = np.random.default_rng(number).standard_normal((tokens, 1000), np.float32)
    cluster.nodes[1].store.put(payloads.encode(features, key))
    return key


async def look_up(cluster, keys, model_s):
    """Return the number of hits, and the time that they took."""
    lookup, now, found = cluster.nodes[0].lookup, asyncio.get_running_loop().time, {}
    started, options = now(), lookup.options(FeatureQuery(wait_s=0, model_s=model_s), 0)
    with suppress(InconclusiveMiss):
        if len(keys) > 1:
            await lookup.find_many(keys, options, found)
        else:
            found[keys[0]] = await lookup.find(keys[0], options)
        assert all(map(found.get, keys)), "giving up must not look like a certain miss"
    return len(found), now() - started


@pytest.mark.parametrize("count", [1, 3])
@in_virtual_time
async def test_late_peer_gets_half_of_the_models_time_and_no_blame(count):
    async with Cluster(2) as cluster:
        await asyncio.sleep(30)
        keys = [store_on_peer(cluster, number) for number in range(count)]
        cluster.network.slow_down("n1", 0.05)
        for _ in range(10):
            assert await look_up(cluster, keys, 0.04) == (0, pytest.approx(0.02))
        hasty, patient = await asyncio.gather(look_up(cluster, keys, 0.04), look_up(cluster, keys, 0.4))
        assert (hasty[0], patient[0]) == (0, count)


@in_virtual_time
async def test_arriving_result_gets_the_models_whole_time_unless_the_peer_has_been_slower():
    link = replace(LINKS["lan"], up_bytes_per_s=1e6)
    async with Cluster(2, link=lambda index: link) as cluster:
        await asyncio.sleep(30)
        hits, seconds = await look_up(cluster, [store_on_peer(cluster, 0, tokens=600)], 1.0)
        assert (hits, seconds > 0.5) == (1, True)
        results = []
        for number in range(1, 5):
            results.append(await look_up(cluster, [store_on_peer(cluster, number, tokens=1500)], 1.0))
            await asyncio.sleep(3)
        assert results == [(0, pytest.approx(seconds)) for seconds in (1.0, 1.0, 0.5, 0.5)]


@pytest.mark.parametrize("has_other_holder", [True, False])
@in_virtual_time
async def test_congested_replicas_are_asked_last_and_one_at_a_time(has_other_holder):
    async with Cluster(4) as cluster:
        key = FeatureKey(bytes(32), EncoderIdentity.declared("mine", "1"))
        replicas = [node for node in cluster.nodes if node.id in node.ring().replicas_of(key.packed)]
        reader, other = (node for node in cluster.nodes if node not in replicas)
        for node in replicas + [other] * has_other_holder:
            node.store.put(payloads.encode(np.ones((1, 8), np.float32), key))
        await asyncio.sleep(30)
        for node in replicas * FETCH_SAMPLES_MIN:
            cluster.network.slow_down(node.name, 0.4)
            reader.peer_selector.costs.record_fetch(asyncio.get_running_loop().time(), node.id, key.packed, 0.8)
        assert await reader.lookup.find_and_count(key) is not None
        await asyncio.sleep(1)
        assert sum(node.stats.bytes_out > 0 for node in replicas) == (0 if has_other_holder else 1)


@asynccontextmanager
async def start_site(link, count, tokens=100, *, is_stored=True):
    """Yield a cluster, a reader, and keys that belong to the two other nodes. On a cable, only those have `link`."""
    link = parse_link(link)
    links = [link if link.is_shared else LINKS["lan"], link, link]
    async with Cluster(3, link=links.__getitem__, memory_bytes=64 << 20) as cluster:
        reader, *holders = cluster.nodes
        keys = (FeatureKey(bytes([number]) * 32, EncoderIdentity.declared("mine", "1")) for number in range(256))
        keys = list(islice((key for key in keys if reader.id not in reader.ring().replicas_of(key.packed)), count))
        entry = payloads.encode(np.random.default_rng(0).standard_normal((tokens, 1000), np.float32), keys[0])
        for node, key in product(holders, keys if is_stored else ()):
            node.store.put(entry.with_key(key))
        await asyncio.sleep(20)
        reader.peer_selector.get = Mock(wraps=reader.peer_selector.get)
        reader.peer_selector.has = Mock(wraps=reader.peer_selector.has)
        yield cluster, reader, keys


async def time_reads(reader, keys, clients=1, *, is_hit=True):
    now = asyncio.get_running_loop().time
    remaining = iter(keys)
    times_s = []

    async def read():
        for key in remaining:
            started = now()
            assert (await reader.lookup.find_and_count(key) is not None) == is_hit
            times_s.append(now() - started)

    await asyncio.gather(*(read() for _ in range(clients)))
    return times_s


def rank_holders(cluster):
    reader, *holders = cluster.nodes
    by_id = {node.id: node for node in holders}
    return [by_id[node] for node in reader.peer_selector.sort_by_cost(list(by_id))]


@pytest.mark.parametrize("tokens", [100, 600])
@pytest.mark.parametrize(("mbit", "factor", "pause_s"), [(50, 3, 0), (50, 6, 10), (10, 6, 0), (10, 5, 10)])
@in_virtual_time
async def test_lone_reader_gets_one_copy_while_the_shared_channel_is_slow(monkeypatch, tokens, mbit, factor, pause_s):
    # The simulator otherwise delivers a short write in one piece, which looks like silence.
    monkeypatch.setattr("edgecache.simulations.machines.links.WHOLE_WRITE_S", -math.inf)
    async with start_site(f"wifi:mbit={mbit},delay_ms=3,loss=0", 6, tokens) as (cluster, reader, keys):
        usual_s = min(await time_reads(reader, keys[:4]))
        await asyncio.sleep(pause_s)
        reader.peer_selector.get.reset_mock()
        cluster.network.hosts["n1"].access.up.bytes_per_s /= factor
        assert min(await time_reads(reader, keys[4:])) > 0.6 * factor * usual_s
        assert (reader.peer_selector.get.call_count, reader.peer_selector.has.call_count) == (2, 0)


@pytest.mark.parametrize("clients", [8, 40])
@in_virtual_time
async def test_concurrent_reads_use_both_links_and_repeat_nothing(clients):
    async with start_site("lan:mbit=20", 40) as (cluster, reader, keys):
        await time_reads(reader, keys, clients)
        asked = [call.args[0] for call in reader.peer_selector.get.call_args_list]
        assert len(asked) == len(keys)
        for node in cluster.nodes[1:]:
            assert asked.count(node.id) >= 18
            assert reader.peer_selector.backlog_s(node.id) == 0


@pytest.mark.parametrize("fault", ["weak", "dead"])
@pytest.mark.parametrize(("clients", "limit_s"), [(1, 0.15), (8, 1.0)])
@in_virtual_time
async def test_failing_holder_is_overtaken_and_then_avoided(fault, clients, limit_s):
    async with start_site("lan:mbit=20", 48) as (cluster, reader, keys):
        await time_reads(reader, keys[:16], clients)
        failing, _ = rank_holders(cluster)
        if fault == "weak":
            cluster.network.hosts[failing.name].access.up.bytes_per_s /= 40
        else:
            cluster.network.suspend(failing.name)
        assert max(await time_reads(reader, keys[16:], clients)) < limit_s
        assert len(keys) < reader.peer_selector.get.call_count <= len(keys) + clients


@in_virtual_time
async def test_holder_that_was_congested_takes_over_from_one_that_has_become_weak():
    async with start_site("lan:mbit=20", 8) as (cluster, reader, keys):
        weak, recovered = rank_holders(cluster)
        for _ in range(FETCH_SAMPLES_MIN):
            reader.peer_selector.costs.record_fetch(asyncio.get_running_loop().time(), recovered.id, keys[0].packed, 5)
        cluster.network.hosts[weak.name].access.up.bytes_per_s /= 40
        assert max(await time_reads(reader, keys, 8)) < 1.5


@in_virtual_time
async def test_concurrent_embeddings_are_too_small_to_spill_over_to_a_distant_holder():
    async with start_site("lan", 24, tokens=1) as (cluster, reader, keys):
        cluster.network.slow_down("n2", 0.01)
        await asyncio.sleep(60)
        await time_reads(reader, keys[:1])
        assert max(await time_reads(reader, keys[1:], 8)) < 0.005


@pytest.mark.parametrize("extra_s", [0, 0.08])
@in_virtual_time
async def test_unknown_key_takes_one_round_trip_to_the_slower_replica(extra_s):
    async with start_site("lan:delay_ms=80", 4, is_stored=False) as (cluster, reader, keys):
        cluster.network.slow_down(rank_holders(cluster)[1].name, extra_s)
        assert max(await time_reads(reader, keys, is_hit=False)) < 0.11 + 2 * extra_s


@pytest.mark.parametrize("rank", [0, 1])
@in_virtual_time
async def test_unlisted_key_is_found_on_either_replica_and_silence_is_no_miss(rank):
    async with start_site("lan:delay_ms=80", 2, is_stored=False) as (cluster, reader, keys):
        rank_holders(cluster)[rank].store.put(payloads.encode(np.ones((1, 8), np.float32), keys[0]))
        assert await time_reads(reader, keys[:1]) == [pytest.approx(0.08 * (1 + rank), rel=0.2)]
        cluster.network.suspend(rank_holders(cluster)[rank].name)
        with pytest.raises(InconclusiveMiss):
            await reader.lookup.find_and_count(keys[1], wait_s=0)


@in_virtual_time
async def test_key_that_a_replica_confirms_before_an_upload_is_fetched():
    async with start_site("lan:delay_ms=80", 1, is_stored=False) as (cluster, reader, (key,)):
        rank_holders(cluster)[1].store.put(payloads.encode(np.ones((1, 8), np.float32), key))
        options = reader.lookup.options(FeatureQuery(), 0, first_byte_by=asyncio.get_running_loop().time() + 0.1)
        assert await reader.lookup.find(key, options) is not None


@in_virtual_time
async def test_batch_prefers_a_busy_fast_holder_to_an_idle_slow_one():
    async with start_site("lan:mbit=100", 6) as (cluster, reader, keys):
        _, fast, slow = cluster.nodes
        cluster.network.hosts[slow.name].access.up.bytes_per_s /= 5
        selector = reader.peer_selector
        for node, key in product((fast, slow), keys):
            await selector.get(node.id, key.packed, 5)
        selector.change_backlog(fast.id, 2_000_000)
        first = [selector.sort_by_cost([fast.id, slow.id], keys[0].packed, entries)[0] for entries in (1, 32)]
        assert first == [slow.id, fast.id]


@in_virtual_time
async def test_batch_tries_a_holder_whose_speed_is_unknown():
    async with start_site("lan:mbit=100", 6) as (cluster, reader, keys):
        _, measured, unknown = cluster.nodes
        selector = reader.peer_selector
        for key in keys:
            await selector.get(measured.id, key.packed, 5)
        assert selector.sort_by_cost([measured.id, unknown.id], keys[0].packed, 32)[0] == unknown.id


@in_virtual_time
async def test_fetch_from_the_only_holder_counts_toward_its_backlog():
    async with Cluster(2, link=lambda index: parse_link("lan:mbit=10")) as cluster:
        reader, holder = cluster.nodes
        await asyncio.sleep(20)
        key = FeatureKey(bytes(32), EncoderIdentity.declared("mine", "1"))
        holder.store.put(payloads.encode(np.random.default_rng(0).standard_normal((100, 1000), np.float32), key))
        read = asyncio.ensure_future(reader.lookup.find_and_count(key))
        await asyncio.sleep(0.02)
        assert reader.peer_selector.backlog_s(holder.id) > 0
        assert await read is not None
        assert reader.peer_selector.backlog_s(holder.id) == 0


@asynccontextmanager
async def start_busy_holder(role):
    """Yield a reader, a holder whose ping has timed out behind its transfers, and three keys that need its response.

    Only the holder has the first two, and nobody has the last. It is a "replica" of the first two, or a "bystander".
    """
    links = [LINKS["lan"], parse_link("lan:mbit=0.16"), LINKS["lan"], LINKS["lan"]]
    async with Cluster(4, link=links.__getitem__, memory_bytes=64 << 20) as cluster:
        reader, holder, *_ = cluster.nodes
        keys = [FeatureKey(bytes([number]) * 32, EncoderIdentity.declared("mine", "1")) for number in range(256)]
        roles = {"replica": [], "bystander": []}
        for key in keys:
            replicas = reader.ring().replicas_of(key.packed)
            if reader.id not in replicas:
                roles["replica" if holder.id in replicas else "bystander"].append(key)
        large, absent = roles["replica"][-2:]
        wanted = roles[role][:2]
        for key in wanted:
            holder.store.put(payloads.encode(np.ones((1, 8), np.float32), key))
        await asyncio.sleep(5)  # The key lists have arrived, but no repair has started.
        holder.store.put(payloads.encode(np.random.default_rng(0).standard_normal((200, 1000), np.float32), large))
        transfer = asyncio.ensure_future(reader.peer_selector.get(holder.id, large.packed, 2))
        await asyncio.sleep(0.5)
        assert await reader.roster.connections.ping(holder.id, 1.0) is None
        assert not reader.peer_selector.is_available(holder.id)
        yield reader, holder, [*wanted, absent]
        transfer.cancel()


@pytest.mark.parametrize("role", ["replica", "bystander"])
@pytest.mark.parametrize("call", ["find", "find_many", "locate", "miss"])
@in_virtual_time
async def test_holder_that_is_busy_sending_is_asked_before_a_lookup_gives_up(role, call):
    async with start_busy_holder(role) as (reader, holder, (first, second, absent)):
        lookup = reader.lookup
        options = lookup.options(FeatureQuery(), None)
        if call == "find":
            assert (await lookup.find(first, options)).node == holder.name
        elif call == "find_many":
            found = {}
            await lookup.find_many([first, second, absent], options, found)
            assert set(found) == {first, second}
        elif call == "locate":
            assert await lookup.locate(first, options) == (Source.PEER, holder.name)
        else:
            assert await lookup.find(absent, options) is None
