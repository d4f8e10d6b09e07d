"""A loss beside a departure is excused only if a node has reported it. Random sites rarely meet these coincidences."""

import asyncio
import itertools
import random

import pytest
from edgecache.simulations.checkers.consistency.numbered import numbered_key
from edgecache.simulations.checkers.promises.delivery import DeliveryCheck
from edgecache.simulations.checkers.promises.findings import Findings, Limit, Promise
from edgecache.simulations.checkers.promises.retention import RetentionCheck
from edgecache.simulations.checkers.promises.rounds import Rounds
from edgecache.simulations.checkers.promises.site import MODEL, Site, payload_for
from edgecache.simulations.machines.virtual_time import in_virtual_time


def create_site(findings, is_suitable):
    return next(filter(is_suitable, (Site(seed, random.Random(seed), findings.events) for seed in itertools.count(2))))


@in_virtual_time
async def test_member_is_reported_before_its_retirement_if_the_other_copy_was_wiped():
    findings = Findings()
    site = create_site(findings, lambda site: len(site.members) > 3 and not site.fleet.has_cloud)
    check = RetentionCheck(site, findings)
    async with site.fleet.cluster:
        await asyncio.sleep(15)
        key = numbered_key(0, MODEL)
        replicas = site.nodes[0].ring().replicas_of(key.packed)
        leaving, wiped = (device for device in site.members if site.nodes[device].id in replicas)
        await site.nodes[leaving].writes.put(payload_for(key))
        check.promised[key.packed] = site.now()
        await asyncio.sleep(15)
        check.check_settled()
        async with site.injector.injected("leave", [leaving]), site.injector.injected("wiped disk", [wiped]):
            await asyncio.sleep(3)
        await Rounds(site, [], random.Random(0)).settle(check)
        check.check_settled()
    assert not findings.violations
    assert findings.events[f"known limit ({Limit.RETIRED})"] == 1


@pytest.mark.parametrize("is_reported", [True, False])
@in_virtual_time
async def test_upload_that_a_failing_disk_loses_beside_a_departure_is_excused_only_if_reported(is_reported):
    findings = Findings()
    site = create_site(findings, lambda site: site.fleet.uses_cloud(0))
    check = DeliveryCheck(site, findings)
    async with site.fleet.cluster:
        await asyncio.sleep(15)
        key = numbered_key(0, MODEL).packed
        check.record_write(0, key)
        async with site.injector.injected("failing disk", [0]), site.injector.injected("shutdown", [1]):
            await asyncio.sleep(3)
        site.nodes[0].store.cloud.lower.tier.record_missed_uploads(int(is_reported))
        check.check_settled({key})
    assert (Promise.DELIVERY in findings.violations) != is_reported
    assert findings.events[f"known limit ({Limit.LOST_BESIDE_A_DEPARTURE})"] == is_reported
