"""When the uploader and the expiry sweep use the cloud, and when they leave it alone."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.ordering.retention import Retention
from edgecache.node.tiers.cloud.backlog import FRESH_S, UploadBacklog, WaitingFill
from edgecache.node.tiers.cloud.writer import CLOSE_TIMEOUT_S, RETRY_S
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.writes import uploader
from edgecache.node.writes.cloud_expiry import RETRY_S_MAX, CloudExpiry, SweptStore
from edgecache.node.writes.uploader import SAVE_S, SYNC_RETRY_S, SYNC_VALID_S, UPLOADS_MAX, Uploader
from edgecache.simulations.consistency.numbered import numbered_key, numbered_payload
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.factories import new_order, new_store, new_versions
from tests.node.tiers.cloud.test_backlog import fill

from .test_cloud_expiry import DAY_S, START_S


class Uploads:
    """An uploader with `count` fresh fills. An upload takes `upload_s` and returns `succeeds`."""

    def __init__(self, count, *, upload_s=1.0, succeeds=True, has_members=False):
        async def upload_fill(payload, must_replace):
            self.started.append(payload.key)
            return await asyncio.sleep(upload_s, succeeds)

        self.now, self.backlog, self.started = asyncio.get_running_loop().time, UploadBacklog(), []
        entries = [numbered_payload(numbered_key(number), number) for number in range(count)]
        for entry in entries:
            self.backlog.add(WaitingFill(entry.key.packed, entry.stamp, is_image=True), self.now())
        self.cloud = SimpleNamespace(
            backlog=self.backlog,
            read_link=SimpleNamespace(is_reading=False),
            upload_link=SimpleNamespace(is_available=True, is_degraded=False),
            is_backlog_held=False,
            upload_fill=upload_fill,
            wait_for_fill=AsyncMock(side_effect=asyncio.Event().wait),
        )
        self.files = Mock(save=AsyncMock(side_effect=UploadBacklog.collect_changes))
        self.sync = AsyncMock(return_value=True)
        roster = Mock(known=Mock(has_members=lambda: has_members), sync=Mock(sync_with_any=self.sync))
        store = new_store(MemoryStore(1 << 20, LRU()))
        for entry in entries:
            store.put(entry)
        validity = SimpleNamespace(versions=new_versions(), order=new_order(), may_serve=lambda payload: True)
        self.uploader = Uploader(
            self.cloud, self.files, store=store, validity=validity, peer_selector=None, roster=roster, now=self.now
        )

    async def run_for(self, seconds, *ready):
        task = asyncio.ensure_future(self.uploader.run(*ready))
        await asyncio.sleep(seconds)
        task.cancel()
        await asyncio.wait([task])


@pytest.mark.parametrize(
    ("is_available", "is_reading", "uploads"), [(True, False, UPLOADS_MAX), (True, True, 1), (False, False, 0)]
)
@in_virtual_time
async def test_uploads_leave_the_link_to_lookups_and_pause_during_an_outage(is_available, is_reading, uploads):
    harness = Uploads(10)
    harness.cloud.upload_link.is_available, harness.cloud.read_link.is_reading = is_available, is_reading
    await harness.run_for(0.9)
    assert len(harness.started) == uploads


@in_virtual_time
async def test_nothing_is_uploaded_before_the_node_is_ready():
    await (harness := Uploads(1)).run_for(1, asyncio.Event())
    assert not harness.started


@in_virtual_time
async def test_idle_workers_do_not_poll():
    await (harness := Uploads(0)).run_for(10)
    assert harness.cloud.wait_for_fill.call_count == UPLOADS_MAX


@in_virtual_time
async def test_failed_upload_is_retried_after_a_pause():
    await (harness := Uploads(1, upload_s=0.001, succeeds=False)).run_for(4 * RETRY_S)
    assert 2 <= len(harness.started) <= 4 * UPLOADS_MAX


@pytest.mark.parametrize(("responds", "interval_s"), [(True, SYNC_VALID_S), (False, SYNC_RETRY_S)])
@in_virtual_time
async def test_backlog_is_held_until_a_member_responds_and_members_are_asked_at_intervals(responds, interval_s):
    await asyncio.sleep(100)
    harness = Uploads(100, has_members=True)
    harness.sync.return_value = responds
    await asyncio.sleep(FRESH_S)
    harness.backlog.age(harness.now())
    await harness.run_for(2.4 * interval_s)
    assert (harness.sync.await_count, bool(harness.started)) == (3, responds)
    assert harness.cloud.is_backlog_held != responds


@in_virtual_time
async def test_changed_backlog_is_saved_at_intervals_and_completely_at_shutdown():
    harness = Uploads(2)
    await harness.run_for(SAVE_S + 0.1, asyncio.Event())
    assert harness.files.save.await_count == 1
    await harness.run_for(60, asyncio.Event())  # The fills join the backlog, and then nothing changes.
    assert harness.files.save.await_count == 2
    harness.backlog.add(fill(9), harness.now())
    await harness.uploader.close()
    assert (harness.files.save.await_count, harness.backlog.take_fresh(harness.now())) == (3, None)


@pytest.mark.parametrize(("obstacle", "wait_s"), [(None, CLOSE_TIMEOUT_S), ("is_degraded", 0), ("is_backlog_held", 0)])
@in_virtual_time
async def test_shutdown_waits_for_uploads_only_if_they_can_proceed(obstacle, wait_s):
    harness = Uploads(1)
    harness.cloud.upload_link.is_degraded = obstacle == "is_degraded"
    harness.cloud.is_backlog_held = obstacle == "is_backlog_held"
    started = harness.now()
    await harness.uploader.drain()
    assert harness.now() - started == pytest.approx(wait_s)


@in_virtual_time
async def test_fill_that_has_left_this_node_is_fetched_from_a_peer(monkeypatch):
    monkeypatch.setattr(uploader, "fetch_in_background", AsyncMock(return_value="payload"))
    assert await uploader.fetch_current(b"", AsyncMock(read=AsyncMock(return_value=None)), None, Mock(), None)


class Sweeps:
    def __init__(self, max_age_s):
        self.elapsed_s, self.backend = 0, AsyncMock(expire=AsyncMock(return_value=3))
        self.backend.has_library.return_value = False
        self.cloud = Mock(read_link=SimpleNamespace(is_available=True), writer=SimpleNamespace(removals=0))
        retention = Retention(max_age_s, lambda: START_S + self.elapsed_s, lambda: self.elapsed_s)
        self._expiry = CloudExpiry(self.cloud, SweptStore(self.backend, "s3://bucket", None), retention, lambda: True)

    async def run_at(self, elapsed_s):
        """Run the jobs that are due, and return how many sweeps and checks for a library there have been."""
        self.elapsed_s = elapsed_s
        for job in self._expiry.due_jobs():
            await job()
        return self.backend.expire.await_count, self.backend.has_library.await_count


@pytest.mark.parametrize(("max_age_s", "retry_s"), [(800, 100), (30 * DAY_S, RETRY_S_MAX)])
@in_virtual_time
async def test_failed_sweep_is_retried_after_its_interval_or_an_hour(max_age_s, retry_s):
    sweeps = Sweeps(max_age_s)
    sweeps.backend.expire.side_effect = sweeps.backend.has_library.side_effect = OSError("down")
    assert [await sweeps.run_at(time_s) for time_s in (0, retry_s - 1, retry_s)] == [(1, 1), (1, 1), (2, 2)]


@in_virtual_time
async def test_sweeps_wait_for_the_cloud_count_their_deletes_and_look_for_a_library_once():
    sweeps = Sweeps(800)
    sweeps.cloud.read_link.is_available = False
    assert await sweeps.run_at(0) == (0, 0)
    sweeps.cloud.read_link.is_available = True
    assert [await sweeps.run_at(time_s) for time_s in (1, 200)] == [(1, 1), (2, 1)]
    assert sweeps.cloud.writer.removals == 6
