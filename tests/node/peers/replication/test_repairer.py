"""Replicas converge from the key lists, and the cluster then falls quiet."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.directory import directory
from edgecache.node.peers.replication import refusals
from edgecache.node.peers.replication.rebalancer import STALLED_S
from edgecache.protocol import fingerprints
from edgecache.protocol.messages import ANTI_ENTROPY, CAPABILITIES
from edgecache.simulations.consistency.fleet import Fleet
from edgecache.simulations.consistency.numbered import frame_payload, numbered_key, numbered_payload
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.simulations.consistency.helpers import TOKENS, token_payload


@asynccontextmanager
async def running(size, **options):
    async with Fleet(size, **{"memory_bytes": 100_000, **options}).cluster as cluster:
        await asyncio.sleep(30)
        yield cluster


def plant(node, numbers):
    """Store entries on `node` alone, and return their keys."""
    for number in numbers:
        node.store.put(numbered_payload(numbered_key(number), 2))
    return [numbered_key(number).packed for number in numbers]


def spy(owner, name):
    setattr(owner, name, mock := Mock(wraps=getattr(owner, name)))
    return mock


def holds(node, keys):
    return all(key in node.store for key in keys)


@pytest.mark.parametrize("hints_max", [0, 20, 1000])
@in_virtual_time
async def test_missed_and_lost_copies_arrive_however_few_hints_fit(hints_max):
    async with running(2, hints_max=hints_max) as cluster:
        holder, replica = cluster.nodes
        keys = plant(holder, range(200))
        for lost in keys[:0], keys[:3], keys:
            for key in lost:
                replica.store.evict(key)
            await asyncio.sleep(20)
            assert holds(replica, keys)
        calls = spy(holder.peers, "has"), spy(holder.store, "scan_keys")
        await asyncio.sleep(300)
        assert (holder.stats.moved, [each.call_count for each in calls]) == (403, [0, 0])


@pytest.mark.parametrize("obstacle", [None, "old release", "no route"])
@in_virtual_time
async def test_second_holder_sends_only_if_the_first_does_not(obstacle):
    async with running(3, copies=3) as cluster:
        nodes = {node.id: node for node in cluster.nodes}
        first, second, replica = map(nodes.get, cluster.nodes[0].ring().holders(numbered_key(0).packed))
        if obstacle == "old release":
            first.rebalancer.repairer.poll = lambda: False
        elif obstacle == "no route":
            cluster.network.cut(first.name, replica.name)
        keys = plant(first, [0]) + plant(second, [0])
        await asyncio.sleep(50)
        assert holds(replica, keys)
        assert (first.stats.moved, second.stats.moved) == ((0, 1) if obstacle else (1, 0))


@in_virtual_time
async def test_camera_causes_no_scan_and_no_request():
    async with running(3) as cluster:
        calls = [each for node in cluster.nodes for each in (spy(node.peers, "has"), spy(node.store, "scan_keys"))]
        for number in range(90):
            await cluster.nodes[0].writes.put(numbered_payload(numbered_key(number), 2), is_fill=True)
            await asyncio.sleep(1)
        assert not any(each.called for each in calls)


@in_virtual_time
async def test_full_replica_is_left_alone_until_it_reports_room():
    async with running(2, has_disks=False, memory_bytes=1_000_000) as cluster:
        holder, replica = cluster.nodes
        await replica.encoders.announce(TOKENS)
        for number in range(70):
            replica.store.put(token_payload(number))
            holder.store.put(frame_payload(numbered_key(number), 1))
        keys, own = holder.store.keys(), replica.store.keys()
        await asyncio.sleep(60)
        requests = spy(holder.peers, "has")
        await asyncio.sleep(600)
        assert (requests.call_count, holder.monitor.poll_issues(), holds(replica, own)) == (0, [], True)
        await replica.invalidator.clear(TOKENS.name)
        await asyncio.sleep(30)
        assert sum(key in replica.store for key in keys) >= len(keys) - 1


@pytest.mark.parametrize("refusals_max", [1000, 5])
@in_virtual_time
async def test_refused_entries_are_sent_at_most_twice(monkeypatch, refusals_max):
    monkeypatch.setattr(refusals, "REFUSALS_MAX", refusals_max)
    async with running(2) as cluster:
        holder, replica = cluster.nodes
        replica.local_writer.store_copy = Mock(return_value=False)
        plant(holder, range(50))
        await asyncio.sleep(400)
        assert 50 <= replica.local_writer.store_copy.call_count <= 100
        assert (holder.rebalancer.is_done, holder.monitor.poll_issues()) == (True, [])


@in_virtual_time
async def test_entry_that_is_too_large_does_not_end_the_repair_of_others():
    async with running(2) as cluster:
        holder, replica = cluster.nodes
        replica.store.disk.tier.fits = lambda nbytes: nbytes < 10_000
        holder.store.put(token_payload(0))
        keys = plant(holder, range(200))
        await asyncio.sleep(15)
        assert holds(replica, keys)


@in_virtual_time
async def test_untracked_replica_is_asked_only_about_new_keys(monkeypatch):
    monkeypatch.setattr(directory, "TRACKED_MAX", 0)
    async with running(2, hints_max=20) as cluster:
        holder, replica = cluster.nodes
        keys = plant(holder, range(200))
        await asyncio.sleep(60)
        requests = spy(holder.peers, "has")
        new = plant(holder, [200])
        await asyncio.sleep(200)
        assert holds(replica, keys + new)
        assert [call.args[1] for call in requests.call_args_list] == [new]


@in_virtual_time
async def test_repair_request_finds_a_gap_that_a_fingerprint_hides(monkeypatch):
    monkeypatch.setattr(fingerprints, "fingerprint", lambda key: 7)
    async with running(2) as cluster:
        holder, replica = cluster.nodes
        plant(replica, [0])
        keys = plant(holder, [1])
        await asyncio.sleep(30)
        assert not holds(replica, keys)
        await replica.peers.request_repair(holder.id, 2)
        await asyncio.sleep(30)
        assert holds(replica, keys)


@pytest.mark.parametrize("is_old", [False, True])
@in_virtual_time
async def test_only_older_members_are_asked_to_repair_a_corrupt_record(is_old):
    async with running(2, capabilities=CAPABILITIES & ~(ANTI_ENTROPY * is_old)) as cluster:
        requests = spy(cluster.nodes[0].peers, "request_repair")
        cluster.nodes[0].store.disk.counters.corrupt += 1
        await asyncio.sleep(5)
        assert requests.call_count == is_old


@in_virtual_time
async def test_health_reports_copies_that_stay_missing():
    async with running(2) as cluster:
        holder, replica = cluster.nodes
        holder.peers.put_many = AsyncMock(return_value=None)
        keys = plant(holder, [0])
        await asyncio.sleep(STALLED_S)
        assert holder.rebalancer.status().shortage == "1 transfer is waiting for a retry"
        assert holder.monitor.poll_issues() == []
        await asyncio.sleep(20)
        (issue,) = holder.status.cluster()["node"]["issues"]
        assert (issue["summary"], replica.name in issue["cause"]) == ("Entries have too few copies", True)
        del holder.peers.put_many
        await asyncio.sleep(60)
        assert (holds(replica, keys), holder.monitor.poll_issues()) == (True, [])
