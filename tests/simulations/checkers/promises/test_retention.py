"""The retention checks excuse a missing replica only under a documented limit."""

import asyncio
import itertools
import random

import pytest
from edgecache.protocol.keys import digest_of
from edgecache.protocol.label_records import packed_record_key
from edgecache.simulations.checkers.consistency.numbered import numbered_key
from edgecache.simulations.checkers.promises.findings import Findings, Limit, Promise
from edgecache.simulations.checkers.promises.full_disks import FileRetentionCheck
from edgecache.simulations.checkers.promises.retention import CopyLoss, RetentionCheck
from edgecache.simulations.checkers.promises.site import (
    DISK_BYTES,
    ENTRY_BYTES,
    MODEL,
    Site,
    StallingEncoder,
    payload_for,
)
from edgecache.simulations.machines.virtual_time import in_virtual_time

DISK_ENTRIES = DISK_BYTES // ENTRY_BYTES


@pytest.mark.parametrize(
    ("writes", "age_s", "is_own", "is_excused"),
    [
        (DISK_ENTRIES, 0, True, True),
        (5, 0, True, False),
        (DISK_ENTRIES, 15, True, False),
        (DISK_ENTRIES, 0, False, False),
    ],
    ids=["burst", "few writes", "old writes", "writes through another device"],
)
@pytest.mark.parametrize("origin", ["stored", "encoded"])
@in_virtual_time
async def test_only_a_recent_burst_through_the_device_excuses_an_evicted_replica(
    origin, writes, age_s, is_own, is_excused
):
    findings = Findings()
    site = Site(2, random.Random(2), findings.events)
    check = RetentionCheck(site, findings)
    async with site.fleet.cluster:
        await asyncio.sleep(15)
        device, other, *_ = sorted(site.members, key=site.fleet.disk_bytes.get)
        node = site.nodes[device]
        keys = (numbered_key(number, MODEL) for number in itertools.count())
        replica = next(key for key in keys if node.id in node.ring().replicas_of(key.packed))
        await node.writes.put(payload_for(replica))
        check.promised[replica.packed] = site.now()
        writer = device if is_own else other
        site.encoders[writer] = StallingEncoder(encode_s=0)
        images = ((digest_of(image) + MODEL.digest, image) for image in map(bytes, itertools.count(1)))
        foreign = ((key, image) for key, image in images if node.id not in node.ring().replicas_of(key))
        for key, image in itertools.islice(foreign, writes):
            if origin == "encoded":
                await site.encoders[writer].encode(image)
            else:
                check.record_write_attempt(writer, key)
            check.copies[key][device] = site.now()
        await asyncio.sleep(1 + age_s)
        node.store.has_room = lambda payload, is_indexed: False
        node.store.evict(replica.packed)
        for _ in range(2):  # Nothing repairs the gap, so the excuse must outlast a round.
            await asyncio.sleep(1)
            check.check_settled()
    assert (Promise.RETENTION in findings.violations) != is_excused
    assert findings.events[f"known limit ({Limit.OVERFULL_SHARE})"] == 2 * is_excused


@pytest.mark.parametrize(
    ("excuses", "is_undone"),
    [
        ((Limit.UNSYNCED, Limit.SECOND_FAILURE), True),
        ((Limit.SECOND_FAILURE, Limit.UNSYNCED), True),
        ((Limit.SECOND_FAILURE, None), True),
        ((Limit.OVERFULL_SHARE, None), False),
    ],
)
@in_virtual_time
async def test_failure_undoes_a_new_label_whichever_device_restarts_last(excuses, is_undone):
    findings = Findings()
    check = FileRetentionCheck(Site(2, random.Random(2), findings.events), findings)
    key = numbered_key(1, MODEL).packed
    check.promised[packed_record_key(key)] = 0.0
    check.drops[packed_record_key(key)] = [CopyLoss(device, 1.0, excuse) for device, excuse in enumerate(excuses)]
    assert check.has_lost_new_label(key) == is_undone


@in_virtual_time
async def test_share_of_a_returned_member_counts_until_that_member_has_it():
    findings = Findings()
    site = Site(2, random.Random(2), findings.events)
    check = RetentionCheck(site, findings)
    async with site.fleet.cluster as cluster:
        await asyncio.sleep(15)
        device, *_, away = sorted(site.members, key=site.fleet.disk_bytes.get)
        node = site.nodes[device]
        usual = node.ring()
        await cluster.crash(away)
        await asyncio.sleep(30)
        keys = (numbered_key(number, MODEL).packed for number in range(100 * DISK_ENTRIES))
        taken_over = (key for key in keys if node.id in set(node.ring().replicas_of(key)) - set(usual.replicas_of(key)))
        for key in itertools.islice(taken_over, DISK_ENTRIES):
            check.copies[key][device] = site.now()
        await cluster.restart(away)
        await asyncio.sleep(5)
        assert node.ring().has_same_placement(usual)
        assert check.is_overfull(device)
        for holders in check.copies.values():
            holders[away] = site.now()
        assert not check.is_overfull(device)


@pytest.mark.parametrize("case", ["evicted replica", "second replica", "only the spare has a reason"])
@in_virtual_time
async def test_spare_copy_beside_overfull_replicas_needs_no_excuse_of_its_own(case, monkeypatch):
    findings = Findings()
    site = Site(2, random.Random(2), findings.events)
    check = RetentionCheck(site, findings)
    monkeypatch.setattr(check, "is_overfull", lambda device: True)
    key = numbered_key(1, MODEL)
    async with site.fleet.cluster:
        await asyncio.sleep(15)
        replicas = site.nodes[0].ring().replicas_of(key.packed)
        first, second, spare, *_ = sorted(site.members, key=lambda device: site.nodes[device].id not in replicas)
        other = second if case == "second replica" else spare
        for device in first, other:
            site.nodes[device].store.put(payload_for(key))
            await site.nodes[device].store.flush()
        check.promised[key.packed] = site.now()
        check.check_settled()
        for device in first, other:
            site.nodes[device].store.evict(key.packed)
        excused, unexcused = (other, first) if case == "only the spare has a reason" else (first, other)
        check.drops[key.packed] = [CopyLoss(unexcused, 1.0, None), CopyLoss(excused, 2.0, Limit.OVERFULL_SHARE)]
        check.check_settled()
    assert (Promise.RETENTION in findings.violations) != (case == "evicted replica")
    assert findings.events[f"known limit ({Limit.OVERFULL_SHARE})"] == (case == "evicted replica")
