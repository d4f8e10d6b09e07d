"""How a large batch is divided among its holders."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count, islice
from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.peers import peer_search
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.node.peers.peers import FETCH_TIMEOUT_S
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import parse_link
from edgecache.simulations.machines.virtual_time import in_virtual_time

BATCH = 64
HEALTHY = "lan:mbit=64"
HEALTHY_S = 0.81  # For a batch over that link.


class Site:
    """A reader and its holders, which have entries of 100 KB."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.reader, *self.holders = cluster.nodes
        self.requests = self.reader.peer_selector.get_many = Mock(wraps=self.reader.peer_selector.get_many)
        keys = (FeatureKey(digest_of(b"%d" % number), EncoderIdentity.declared("mine", "1")) for number in count())
        self._keys = (key for key in keys if self.reader.id not in self.reader.ring().replicas_of(key.packed))
        self._entry = payloads.encode(np.random.default_rng(0).random((100, 1000), np.float32), next(self._keys))

    async def store(self, entries=BATCH, copies=2):
        keys = list(islice(self._keys, entries))
        for key in keys:
            for node in self.holders:
                if node.id in node.ring().replicas_of(key.packed)[:copies]:
                    node.store.put(self._entry.with_key(key))
        await asyncio.sleep(5 if copies == 2 else 0)
        return keys

    async def read(self, keys, wait_s=None, model_s=None):
        """Return the time in which all `keys` were found."""
        now = asyncio.get_running_loop().time
        started = now()
        found = {}
        self.requests.reset_mock()
        options = self.reader.lookup.options(FeatureQuery(wait_s=wait_s, model_s=model_s), wait_s)
        await self.reader.lookup.find_many(keys, options, found)
        assert found.keys() == set(keys)
        return now() - started

    def limit(self, node, mbit):
        self.cluster.network.hosts[node.name].access.up.bytes_per_s = mbit * 125e3

    @property
    def request_sizes(self):
        return [len(call.args[1]) for call in self.requests.call_args_list]


@asynccontextmanager
async def start_site(*links, reader_link="lan"):
    links = [reader_link, *links]
    async with Cluster(len(links), link=lambda index: parse_link(links[index]), encoder=lambda index: None) as cluster:
        await asyncio.sleep(10)
        yield Site(cluster)


@in_virtual_time
async def test_holders_that_slow_down_in_turn_delay_a_batch_by_one_piece():
    async with start_site(HEALTHY, HEALTHY) as site:
        batches = [await site.store() for _ in range(5)]
        await site.read(batches.pop())
        for weak in site.holders * 2:
            site.limit(weak, 10)
            assert await site.read(batches.pop()) < HEALTHY_S + 1
            site.limit(weak, 64)


@pytest.mark.parametrize("measured_s", [1.0, 16.0])
@in_virtual_time
async def test_holder_that_was_slow_when_last_measured_gets_a_chance_once_the_other_slows_down(measured_s):
    async with start_site(HEALTHY, HEALTHY) as site:
        recovered, slowed = site.holders
        keys = await site.store()
        for node, seconds in (recovered, measured_s), (slowed, 0.125):
            site.reader.peer_selector.costs.record_response(0, node.id, seconds, 1_000_000, 10)
        site.limit(slowed, 10)
        assert await site.read(keys) < HEALTHY_S + 1


@in_virtual_time
async def test_chance_for_a_holder_that_is_still_slow_costs_one_entry():
    async with start_site(HEALTHY, HEALTHY) as site:
        weak, slowed = site.holders
        keys = await site.store()
        for node, seconds in (weak, 8.0), (slowed, 0.125):
            site.reader.peer_selector.costs.record_response(0, node.id, seconds, 1_000_000, 10)
        site.limit(weak, 1)
        site.limit(slowed, 10)
        assert await site.read(keys) < HEALTHY_S * 6.4 + 1
        assert 100_000 < weak.stats.bytes_out < 200_000


@in_virtual_time
async def test_distant_holder_without_a_measured_bandwidth_gets_a_small_piece():
    async with start_site(*["lan:mbit=20,delay_ms=150"] * 2) as site:
        await site.read(await site.store())
        assert site.request_sizes[0] <= 11 < max(site.request_sizes[:-1])


@pytest.mark.parametrize(
    "links", [["lan"] * 2, ["lan:mbit=200,delay_ms=10"] * 2, ["lan:mbit=20,delay_ms=150"] * 2, ["lan:mbit=50"] * 4]
)
@in_virtual_time
async def test_pieces_cost_little_on_healthy_links(links, monkeypatch):
    async def time_batch():
        async with start_site(*links) as site:
            await site.read(await site.store())
            return await site.read(await site.store(2 * BATCH)), len(site.request_sizes)

    split_s, pieces = await time_batch()
    monkeypatch.setattr(peer_search, "PIECE_BYTES_MIN", 1 << 40)
    whole_s, requests = await time_batch()
    assert pieces > requests
    assert split_s < 1.12 * whole_s


@in_virtual_time
async def test_fast_holder_gets_large_pieces_and_still_loses_the_batch_once_it_slows_down():
    async with start_site(*["lan:mbit=1000"] * 2) as site:
        await site.read(await site.store())
        await site.read(await site.store(2 * BATCH))
        assert min(site.request_sizes[:-1]) >= 20  # 1 MiB is 11 entries.
        for weak in site.holders:
            site.limit(weak, 10)
            assert await site.read(await site.store(2 * BATCH)) < 1  # The weak holder would need 10 s.
            site.limit(weak, 1000)


@pytest.mark.parametrize("batch_count", [2, 3, 4])
@in_virtual_time
async def test_pieces_that_share_the_readers_link_are_requested_once(batch_count):
    link = "lan:mbit=200"
    async with start_site(*[link] * 5, reader_link=link) as site:
        batches = [await site.store() for _ in range(batch_count)]
        for key in await site.store(8):  # Each holder has the link to itself while its speed is measured.
            await site.reader.lookup.find_and_count(key)
        await asyncio.gather(*map(site.read, batches))
        requested = [key for call in site.requests.call_args_list for key in call.args[1]]
        assert len(requested) == len(set(requested))


@pytest.mark.parametrize("recovering", [0, 1])
@in_virtual_time
async def test_first_of_the_stalled_holders_to_recover_gets_the_rest_in_pieces(recovering):
    pause_s = 1.0
    async with start_site(HEALTHY, HEALTHY) as site:
        await site.read(await site.store())
        keys = await site.store()
        network = site.cluster.network
        for node in site.holders:
            network.freeze(node.name)
        asyncio.get_running_loop().call_later(pause_s, network.thaw, site.holders[recovering].name)
        assert await site.read(keys) < pause_s + HEALTHY_S + 0.1
        assert max(site.request_sizes) <= 16


@pytest.mark.parametrize(
    ("entries", "copies", "query"), [(10, 2, {}), (BATCH, 1, {}), (BATCH, 2, {"wait_s": 0, "model_s": 10})]
)
@in_virtual_time
async def test_batch_is_not_split_if_it_is_small_has_no_other_holder_or_races_a_model(entries, copies, query):
    async with start_site(HEALTHY, HEALTHY) as site:
        await site.read(await site.store(2))
        await site.read(await site.store(entries, copies), **query)
        assert site.request_sizes[0] == entries


@in_virtual_time
async def test_silent_holder_is_asked_once_and_the_rest_still_comes_in_pieces():
    async with start_site(HEALTHY, HEALTHY) as site:
        keys = await site.store()
        silent, other = site.holders
        for node, seconds in (silent, 0.12), (other, 0.5):
            site.reader.peer_selector.costs.record_response(0, node.id, seconds, 1_000_000, 10)
        site.cluster.network.freeze(silent.name)
        assert await site.read(keys) < HEALTHY_S + 0.3
        assert [call.args[0] for call in site.requests.call_args_list].count(silent.id) == 1
        assert max(site.request_sizes) <= 16


@in_virtual_time
async def test_holder_that_has_failed_a_piece_is_not_asked_for_what_the_other_lacks():
    async with start_site(HEALTHY, HEALTHY) as site:
        keys = await site.store()
        failing, other = site.holders
        other.store.remove(keys[-1].packed)
        site.reader.peer_selector.costs.record_response(0, other.id, 1.0, 1_000_000, 10)
        asked = []

        def failing_on_one(fetch):
            async def request(node, *arguments):
                asked.append(node)
                return None if node == failing.id else await fetch(node, *arguments)

            return request

        peers = site.reader.peers
        peers.get = failing_on_one(peers.get)
        peers.get_many = failing_on_one(peers.get_many)
        found = {}
        lookup = site.reader.lookup
        with pytest.raises(InconclusiveMiss):
            await lookup.find_many(keys, lookup.options(FeatureQuery(), 0), found)
        assert (len(found), asked) == (BATCH - 1, [failing.id, other.id])


@pytest.mark.parametrize(("wait_s", "limit_s"), [(0, 0.55), (FETCH_TIMEOUT_S, 1.5 * FETCH_TIMEOUT_S)])
@in_virtual_time
async def test_silent_holders_leave_a_batch_unanswered_after_one_timeout(wait_s, limit_s):
    async with start_site(HEALTHY, HEALTHY) as site:
        keys = await site.store()
        for node in site.holders:
            site.cluster.network.freeze(node.name)
        now = asyncio.get_running_loop().time
        started = now()
        with pytest.raises(InconclusiveMiss):
            await site.read(keys, wait_s=wait_s)
        assert now() - started < limit_s


@in_virtual_time
async def test_every_piece_gets_the_first_ones_allowance_for_silence():
    async with start_site(HEALTHY, HEALTHY) as site:
        assert await site.read(await site.store(), wait_s=0.5) > 0.5
        assert [call.args[2] for call in site.requests.call_args_list] == pytest.approx(
            [0.5] * site.requests.call_count
        )


@in_virtual_time
async def test_rest_is_requested_at_once_after_an_incomplete_piece_and_a_lost_entry_is_a_miss():
    async with start_site(HEALTHY, HEALTHY) as site:
        lost, *keys = await site.store()
        for node in site.holders:
            node.store.remove(lost.packed)
        found = {}
        lookup = site.reader.lookup
        assert not await lookup.find_many([lost, *keys], lookup.options(FeatureQuery(), None), found)
        assert found.keys() == set(keys)
        assert max(site.request_sizes) > BATCH / 2
