"""How long a lookup waits for peers when its client could compute the features."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import cycle, islice, product
from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.peers.cost_model import FETCH_SAMPLES_MIN
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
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
        replicas = [node for node in cluster.nodes if node.id in node.ring().holders(key.packed)]
        reader, other = (node for node in cluster.nodes if node not in replicas)
        for node in replicas + [other] * has_other_holder:
            node.store.put(payloads.encode(np.ones((1, 8), np.float32), key))
        await asyncio.sleep(30)
        for node in replicas * FETCH_SAMPLES_MIN:
            cluster.network.slow_down(node.name, 0.4)
            reader.peer_selector.costs.record_fetch(asyncio.get_running_loop().time(), node.id, key.packed, 0.8)
        assert await reader.lookup.get(key) is not None
        await asyncio.sleep(1)
        assert sum(node.stats.bytes_out > 0 for node in replicas) == (0 if has_other_holder else 1)


@pytest.mark.parametrize("is_other_sending", [True, False])
@in_virtual_time
async def test_arriving_entry_is_requested_again_only_from_an_idle_replica(is_other_sending):
    link = replace(LINKS["lan"], up_bytes_per_s=1e6)
    async with Cluster(3, link=lambda index: link) as cluster:
        await asyncio.sleep(30)
        reader, *replicas = cluster.nodes
        keys = (FeatureKey(bytes([number]) * 32, EncoderIdentity.declared("mine", "1")) for number in range(256))
        wanted, *others = islice((key for key in keys if reader.id not in reader.ring().holders(key.packed)), 3)
        features = np.random.default_rng(0).standard_normal((3000, 1000), np.float32)
        for node, key in product(replicas, [wanted, *others]):
            node.store.put(payloads.encode(features[:100] if key is wanted else features, key))
        selector = reader.peer_selector
        first, second = selector.sort_by_cost(selector.holders(wanted.packed))
        busy = [first] + [second] * 2 * is_other_sending
        downloads = asyncio.gather(*(selector.get(node, key.packed, 30) for node, key in zip(busy, cycle(others))))
        await asyncio.sleep(1)
        selector.get = Mock(wraps=selector.get)
        assert await reader.lookup.get(wanted) is not None
        assert [call.args[0] for call in selector.get.call_args_list] == [first] + [second] * (not is_other_sending)
        assert all(await downloads)
