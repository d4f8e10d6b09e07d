"""Devices that label one image together keep all labels, whatever happens to the lease's holder or owner."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from edgecache.compat import aio
from edgecache.node.lookup.results import LookupScope
from edgecache.node.peers.work_sharing.lease_table import lock_name
from edgecache.node.peers.work_sharing.update_lock import HeldLease, UpdateLock
from edgecache.protocol.label_records import record_key
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.links import label_encoder
from edgecache.simulations.checkers.consistency.fleet import Fleet
from edgecache.simulations.machines.links import parse_link
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.simulations.searches import ENCODER, payload

RECORD = record_key(payload(1).key).packed
with_and_without_labels = pytest.mark.parametrize("earlier", [[], ["earlier"]])


class Site:
    """Four devices, in the order in which they would grant the lease of the image."""

    def __init__(self, fleet, features):
        self.fleet = fleet
        self.features = features
        self.nodes = fleet.cluster.nodes
        ids = [node.id for node in self.nodes]
        self.order = list(map(ids.index, self.nodes[0].peer_selector.rings.ring().walk(lock_name(RECORD))))

    def label(self, device, name):
        return asyncio.ensure_future(self.nodes[device].labels.add(self.features, ImageLabel(name)))

    async def stall(self, device, name, part, method, monkeypatch):
        """Start a label that stops before it calls `method`. Return its task, and the event that resumes it."""
        target = getattr(self.nodes[device], part)
        original = getattr(target, method)
        is_stalled, may_resume = asyncio.Event(), asyncio.Event()

        async def stalled(*arguments, **options):
            is_stalled.set()
            await may_resume.wait()
            return await original(*arguments, **options)

        monkeypatch.setattr(target, method, stalled)
        task = self.label(device, name)
        await is_stalled.wait()
        await asyncio.sleep(0.01)  # A claim runs beside the read.
        return task, may_resume

    async def assert_labels(self, *names):
        await asyncio.sleep(10)
        digest = self.features.key.digest
        for node in self.fleet.running_nodes():
            found = await node.labels.get_many([digest], ENCODER, LookupScope.CLUSTER, 5)
            assert sorted(label.name for label in found[digest]) == sorted(names)


@asynccontextmanager
async def start_site(earlier, **options):
    async with (fleet := Fleet(4, **options)).cluster as cluster:
        await asyncio.sleep(5)
        for encoder in ENCODER, label_encoder(ENCODER.digest):
            await cluster.nodes[0].encoders.announce(encoder)
        site = Site(fleet, (await cluster.nodes[0].writes.put(payload(1))).payload)
        for name in earlier:
            await site.label(0, name)
        yield site


@with_and_without_labels
@in_virtual_time
async def test_concurrent_labels_all_remain(earlier):
    async with start_site(earlier) as site:
        assert all(await asyncio.gather(*map(site.label, range(4), "abcd")))
        await site.assert_labels(*earlier, *"abcd")


@in_virtual_time
async def test_removal_beside_a_new_label_undoes_neither():
    async with start_site(["old", "kept"]) as site:
        await asyncio.gather(site.label(1, "new"), site.nodes[2].labels.remove(site.features.key, ImageLabel("old")))
        await site.assert_labels("kept", "new")


@with_and_without_labels
@pytest.mark.parametrize("is_canceled", [False, True])
@in_virtual_time
async def test_slow_holder_keeps_the_lease_until_it_has_written(earlier, is_canceled, monkeypatch):
    async with start_site(earlier) as site:
        owner, holder, other, _ = site.order
        slow, may_resume = await site.stall(holder, "slow", "writes", "put", monkeypatch)
        waiting = site.label(other, "waiting")
        if is_canceled:
            slow.cancel()
        site.nodes[owner].leases.revoke_all(site.nodes[holder].id)  # As the watchdog does.
        await asyncio.sleep(20)
        assert not waiting.done()
        may_resume.set()
        assert await waiting
        await site.assert_labels(*earlier, "slow", "waiting")


@with_and_without_labels
@pytest.mark.parametrize("step", [("lookup", "fetch"), ("local_writer", "write_ahead")])
@in_virtual_time
async def test_holder_that_resumes_after_its_lease_has_expired_adds_to_the_newer_labels(earlier, step, monkeypatch):
    async with start_site(earlier) as site:
        _, holder, other, _ = site.order
        if not earlier and step[0] == "local_writer":  # A first label is not written ahead.
            step = "replicator", "replicate"
        hung, may_resume = await site.stall(holder, "hung", *step, monkeypatch)
        with site.fleet.paused(holder):
            assert await site.label(other, "waiting")
        may_resume.set()
        assert await hung
        await site.assert_labels(*earlier, "hung", "waiting")


@pytest.mark.parametrize("rank", [1, 2, 3])
@in_virtual_time
async def test_device_that_is_cut_off_during_its_claim_adds_to_a_first_label_that_it_has_missed(rank):
    async with start_site([]) as site:
        with site.fleet.paused(site.order[rank]):
            labels = site.label(site.order[rank], "cut off"), site.label(site.order[0], "first")
            await asyncio.sleep(3)
        assert all(await asyncio.gather(*labels))
        await site.assert_labels("cut off", "first")


@in_virtual_time
async def test_killed_holder_delays_the_others_only_until_its_lease_expires(monkeypatch):
    async with start_site(["earlier"]) as site:
        _, holder, other, _ = site.order
        killed, _ = await site.stall(holder, "killed", "lookup", "fetch", monkeypatch)
        await site.fleet.kill(holder)
        assert await aio.wait_for(site.label(other, "later"), 7)
        killed.cancel()
        await site.assert_labels("earlier", "later")


@with_and_without_labels
@pytest.mark.parametrize("is_killed", [False, True])
@in_virtual_time
async def test_next_member_grants_the_lease_while_its_owner_is_away(earlier, is_killed):
    async with start_site(earlier) as site:
        owner, *others = site.order
        away = asyncio.ensure_future(site.fleet.kill(owner) if is_killed else site.fleet.pause(owner, 15))
        await asyncio.sleep(0.01)
        assert all(await asyncio.gather(*map(site.label, others, "abc")))
        await away
        await site.assert_labels(*earlier, *"abc")


@in_virtual_time
async def test_update_that_loses_to_another_holder_starts_again(monkeypatch):
    @asynccontextmanager
    async def grant_to_all(self, key):
        yield HeldLease("", 1.0, lambda: 0.0, was_delayed=False)

    async with start_site(["earlier"]) as site:
        monkeypatch.setattr(UpdateLock, "hold", grant_to_all)
        assert all(await asyncio.gather(*map(site.label, range(3), "abc")))
        await site.assert_labels("earlier", *"abc")


@in_virtual_time
async def test_label_that_arrives_during_a_claim_remains(monkeypatch):
    async with start_site([]) as site:
        owner, *others = site.order
        ring = site.nodes[0].peer_selector.rings.ring()
        late = next(device for device in others if site.nodes[device].id not in ring.replicas_of(RECORD))
        claiming, may_resume = await site.stall(late, "late", "leases", "acquire", monkeypatch)
        await asyncio.sleep(0.1)  # Its read finds no record.
        assert await site.label(owner, "first")
        may_resume.set()
        assert await claiming
        await site.assert_labels("first", "late")


@in_virtual_time
async def test_first_label_takes_two_round_trips_although_another_member_grants_the_lease():
    link = parse_link("lan:delay_ms=10")
    async with start_site([], link=lambda index: link) as site:
        owner, device, *_ = (site.nodes[index] for index in site.order)
        now = asyncio.get_running_loop().time
        started = now()
        await device.peers.has(owner.id, [RECORD], 1)
        round_trip_s = now() - started
        started = now()
        assert await device.labels.add(site.features, ImageLabel(camera="door", time=1.0))
        assert now() - started < 2.5 * round_trip_s
        await asyncio.sleep(round_trip_s)
        assert not owner.leases.is_leased(lock_name(RECORD))


@in_virtual_time
async def test_slow_release_delays_no_caller_and_ends_no_later_lease(monkeypatch):
    async with start_site([]) as site:
        owner, holder, *_ = site.order
        first, may_release = await site.stall(holder, "first", "leases", "give_back", monkeypatch)
        assert await first
        second = asyncio.ensure_future(site.stall(holder, "second", "writes", "put", monkeypatch))
        await asyncio.sleep(0.1)
        may_release.set()
        writing, may_write = await second
        await asyncio.sleep(0.1)
        assert site.nodes[owner].leases.is_leased(lock_name(RECORD))
        may_write.set()
        assert await writing
