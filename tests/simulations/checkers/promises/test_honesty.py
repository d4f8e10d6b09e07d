"""A listing may omit the entry of a member that left only if a known limit explains the loss of the other copy."""

import asyncio
import random
from contextlib import AsyncExitStack
from functools import partial

import pytest
from edgecache.simulations.checkers.consistency.injector import FaultKind
from edgecache.simulations.checkers.consistency.numbered import numbered_key
from edgecache.simulations.checkers.promises.findings import Findings, Limit, Promise
from edgecache.simulations.checkers.promises.honesty import ListingCheck
from edgecache.simulations.checkers.promises.retention import CopyLoss, RetentionCheck
from edgecache.simulations.checkers.promises.site import MODEL, Site
from edgecache.simulations.machines.virtual_time import in_virtual_time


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


@pytest.mark.parametrize("case", ["unnoticed return", "older entry", "noticed return", "long ago"])
@in_virtual_time
async def test_only_an_unnoticed_return_excuses_the_new_entry_of_a_restarted_member(case, monkeypatch):
    findings = Findings()
    site = Site(2, random.Random(5), findings.events)
    retention = RetentionCheck(site, findings)
    monkeypatch.setattr(retention, "may_hold", lambda device, key: True)
    async with site.fleet.cluster, AsyncExitStack() as faults:
        await asyncio.sleep(60)
        reader, holder, *_ = site.members
        stopped_at = site.now()
        async with site.injector.stopped(holder, FaultKind.SHUTDOWN):
            await asyncio.sleep(5)
            if case != "noticed return":
                await faults.enter_async_context(site.injector.injected("partition", [holder]))
        await asyncio.sleep(30 if case == "long ago" else 5)
        key, stored_at = numbered_key(1, MODEL).packed, stopped_at - 30 if case == "older entry" else site.now() - 1
        retention.promised[key], retention.copies[key] = stored_at, {holder: stored_at}
        # The partition stands in for a delayed announcement, so it must not count as an excuse.
        site.injector.faults[:] = [fault for fault in site.injector.faults if fault.kind is not FaultKind.PARTITION]
        await ListingCheck(site, findings, retention).check(reader)
    assert (Promise.HONESTY in findings.violations) == (case != "unnoticed return")
    assert findings.events[f"known limit ({Limit.UNNOTICED_RETURN})"] == (case == "unnoticed return")


@pytest.mark.parametrize("is_evicted_since", [True, False])
@in_virtual_time
async def test_member_is_away_from_its_announcement_although_it_still_saves(is_evicted_since, monkeypatch):
    findings = Findings()
    site = Site(2, random.Random(5), findings.events)
    retention = RetentionCheck(site, findings)
    async with site.fleet.cluster:
        await asyncio.sleep(60)
        reader, leaver, heir, *_ = site.members
        monkeypatch.setattr(site.nodes[leaver].persistence, "finish_erasure", partial(asyncio.sleep, 5))
        key, stopped_at = numbered_key(1, MODEL).packed, site.now()
        async with site.injector.stopped(leaver, FaultKind.SHUTDOWN):
            retention.promised[key], retention.copies[key] = 1.0, {leaver: 1.0}
            retention.drops[key] = [CopyLoss(heir, stopped_at + (2 if is_evicted_since else 0), None)]
            await ListingCheck(site, findings, retention).check(reader)
    assert (Promise.HONESTY in findings.violations) != is_evicted_since
    assert findings.events[f"known limit ({Limit.EVICTED_SINCE})"] == is_evicted_since
