"""A listing may omit the entry of a member that left only if a known limit explains the loss of the other copy."""

import asyncio
import random

import pytest
from edgecache.simulations.consistency.injector import FaultKind
from edgecache.simulations.consistency.numbered import numbered_key
from edgecache.simulations.machines.virtual_time import in_virtual_time
from edgecache.simulations.promises.findings import Findings, Limit, Promise
from edgecache.simulations.promises.honesty import ListingCheck
from edgecache.simulations.promises.retention import RetentionCheck
from edgecache.simulations.promises.site import MODEL, Site


@pytest.mark.parametrize("was_replicated", [True, False])
@in_virtual_time
async def test_stale_key_list_excuses_a_member_that_left_only_if_the_other_had_its_copy_by_then(was_replicated):
    findings = Findings()
    site = Site(2, random.Random(5), findings.events)
    retention = RetentionCheck(site, findings)
    async with site.fleet.cluster:
        await asyncio.sleep(60)
        reader, leaver, heir, *_ = site.members
        key = numbered_key(1, MODEL).packed
        stored_at = site.now()
        async with site.injector.stopped(leaver, FaultKind.SHUTDOWN):
            await asyncio.sleep(1)
            retention.promised[key] = stored_at
            retention.copies[key] = {leaver: stored_at, heir: stored_at if was_replicated else site.now()}
            async with site.injector.stopped(heir, FaultKind.KILL):
                await asyncio.sleep(30)
                await ListingCheck(site, findings, retention).check(reader)
    assert (Promise.HONESTY in findings.violations) != was_replicated
    assert findings.events[f"known limit ({Limit.STALE_KEY_LIST})"] == 1 + was_replicated
