"""What the cloud tier counts, reports and retries for each outcome of a request, and how it shuts down."""

import asyncio
import logging
import random
from unittest.mock import AsyncMock

import pytest
from edgecache.common.network.circuit_breaker import FAILURES_MAX, BreakerState
from edgecache.common.objectstore.base import ObjectStoreError
from edgecache.node.tiers.cloud.backend import READ_TIMEOUT_S, Operation
from edgecache.node.tiers.cloud.cloud_tier import MISSED_UPLOAD_S, CloudTier
from edgecache.node.tiers.cloud.link import LOG_INTERVAL_S, CloudLink
from edgecache.node.tiers.cloud.queue import WriteKind, WriteQueue
from edgecache.node.tiers.cloud.writer import RETRY_S
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .test_cloud_tier import DECLARED, ENCODER, cloud, object_of, payload, put, until_uploads_pause


def now():
    return asyncio.get_running_loop().time()


def listen(tier):
    tier.writer.written_listeners.append(lambda write: written.append((write.kind, write.name)))
    return (written := [])


async def start_trial(tier, objects):
    """Open the circuit breaker, and wait until it admits one request."""
    objects.is_out = True
    await until_uploads_pause(tier)
    objects.is_out = False
    await asyncio.sleep(tier.upload_link.breaker.deadline() - now() + 0.001)


def with_backend(backend):
    return CloudTier(backend, now=asyncio.get_running_loop().time, rng=random.Random(0), queue=WriteQueue())


# Reads


@in_virtual_time
async def test_hung_read_counts_as_reading_until_its_timeout():
    link = CloudLink(Operation.READS, now, random.Random(0))
    started, reading = now(), asyncio.ensure_future(link.read(asyncio.sleep(1000)))
    await asyncio.sleep(1)
    assert link.is_reading
    with pytest.raises(ObjectStoreError, match="no response"):
        await reading
    assert (now() - started, link.is_reading) == (pytest.approx(READ_TIMEOUT_S), False)


@in_virtual_time
async def test_canceled_read_cancels_its_request():
    reading = asyncio.ensure_future(CloudLink(Operation.READS, now, random.Random(0)).read(asyncio.sleep(1000)))
    await asyncio.sleep(1)
    reading.cancel()
    await asyncio.sleep(1)
    assert len(asyncio.all_tasks()) == 1


@in_virtual_time
async def test_outage_is_logged_when_the_breaker_opens_and_at_most_once_a_minute(caplog):
    def fail(count):
        for _ in range(count):
            link.record_failure(OSError("down"))
        return [record.levelname for record in caplog.records]

    caplog.set_level(logging.INFO)
    link = CloudLink(Operation.READS, now, random.Random(0))
    assert fail(FAILURES_MAX - 1) == []
    assert fail(1) == ["WARNING"]
    for _ in range(2):
        link.record_success()
    assert fail(FAILURES_MAX) == ["WARNING", "INFO"]
    await asyncio.sleep(LOG_INTERVAL_S)
    assert fail(1) == ["WARNING", "INFO", "WARNING"]


@in_virtual_time
async def test_corrupt_object_is_a_miss_without_another_download():
    async with cloud() as (tier, objects):
        await objects.put(object_of(entry := payload(1)), entry.data)
        tier.mark_corrupt(entry.key.packed)
        assert (await tier.get(entry.key.packed), objects.count("open")) == (None, 0)


# Fills


@pytest.mark.parametrize("is_canceled", [False, True])
@in_virtual_time
async def test_fill_can_be_the_only_trial_of_an_open_breaker(is_canceled):
    async with cloud() as (tier, objects):
        await start_trial(tier, objects)
        objects.delay_s = 0.1
        upload = asyncio.ensure_future(tier.upload_fill(payload(1)))
        await asyncio.sleep(0.01)
        assert not tier.upload_link.is_available
        if is_canceled:
            upload.cancel()
        await asyncio.wait([upload])
        assert (upload.cancelled(), tier.upload_link.is_available, tier.is_failing) == (is_canceled, True, is_canceled)


@in_virtual_time
async def test_fill_is_reported_as_written_unless_the_cloud_had_it():
    async with cloud() as (tier, _):
        written, entry = listen(tier), payload(1)
        assert [await tier.upload_fill(entry) for _ in range(2)] == [True, True]
        assert written == [(WriteKind.PUT, entry.key.packed)]


@in_virtual_time
async def test_counters_include_waiting_fills_and_report_missed_ones_for_an_hour():
    async with cloud() as (tier, _):
        await asyncio.sleep(2 * MISSED_UPLOAD_S)
        tier.add_fill(payload(1))
        put(tier, payload(2))
        tier.is_backlog_held = True  # The fill is still fresh, so it is not held.
        tier.record_missed_uploads(1)
        assert [tier.counters()[name] for name in ("queued", "uploads_held", "is_missing_uploads")] == [2, 0, 1]


# Puts and deletes


@in_virtual_time
async def test_each_finished_change_is_reported():
    async with cloud() as (tier, objects):
        written, entry = listen(tier), payload(1)
        put(tier, entry)
        await tier.flush()
        await asyncio.sleep(1)
        tier.remove_image(entry.key.digest)
        await tier.flush()
        assert written == [(WriteKind.PUT, entry.key.packed), (WriteKind.REMOVE_IMAGE, entry.key.digest)]
        assert object_of(entry) not in objects.held


@in_virtual_time
async def test_denied_delete_ends_the_wait_and_only_that_of_an_outdated_version_counts_as_done():
    async with cloud() as (tier, objects):
        written, objects.denied, started = listen(tier), {"list", "put"}, now()
        assert await tier.remove_and_wait([payload(1).key.packed], 10) == 0
        assert now() == started
        tier.remove_encoder(ENCODER.digest)
        assert not await tier.flush()
        assert written == [(WriteKind.REMOVE_ENCODER, ENCODER.digest)]
        assert tier.is_queued(payload(1).key.packed)


@in_virtual_time
async def test_unnecessary_upload_leaves_the_breaker_ready_for_another_trial():
    async with cloud() as (tier, objects):
        await tier.upload_fill(payload(1))
        await start_trial(tier, objects)
        assert await tier.upload_fill(payload(1))
        assert (tier.upload_link.is_available, bool(tier.counters()["upload_error"])) == (True, True)
        await tier.upload_fill(payload(2))
        assert tier.counters()["upload_error"] == ""


@in_virtual_time
async def test_failed_write_is_retried_after_a_pause():
    tier = with_backend(backend := AsyncMock())
    backend.put.side_effect = [OSError("down"), True]
    await asyncio.sleep(100)
    put(tier, payload(1))
    assert await tier.flush()
    first_age_s, second_age_s = (call.args[2] for call in backend.put.call_args_list)
    assert first_age_s == 0 < RETRY_S / 2 <= second_age_s
    await tier.close()


@in_virtual_time
async def test_queued_write_waits_for_the_breaker():
    async with cloud() as (tier, objects):
        objects.is_out = True
        await until_uploads_pause(tier)
        for _ in range(4):  # Each failed trial doubles the cooldown.
            await asyncio.sleep(tier.upload_link.breaker.deadline() - now() + 0.001)
            assert not await tier.upload_fill(payload(2))
        await asyncio.sleep(1)
        objects.is_out, objects.calls = False, []
        put(tier, payload(1))
        await asyncio.sleep(tier.upload_link.breaker.deadline() - now() - 0.001)
        assert not objects.calls
        await asyncio.sleep(2 * RETRY_S)
        assert tier.upload_link.breaker.state is BreakerState.CLOSED


@in_virtual_time
async def test_delete_that_outlasts_its_caller_is_not_tracked_for_it():
    async with cloud() as (tier, objects):
        objects.delay_s = 1
        assert await tier.remove_and_wait([payload(1).key.packed], 0.5) == 0
        assert not tier.writer._delete_waiters


@in_virtual_time
async def test_clear_cancels_only_the_earlier_uploads_of_its_encoders():
    async with cloud() as (tier, objects):
        entries = [payload(1).with_stamp(4), payload(2).with_stamp(5), payload(3, DECLARED).with_stamp(4)]
        put(tier, *entries)
        tier.cancel_cleared({ENCODER.digest}, 5)
        await tier.flush()
        assert [object_of(entry) in objects.held for entry in entries] == [False, True, True]


@in_virtual_time
async def test_cancellation_is_announced():
    async with cloud() as (tier, _):
        tier.cancellation_listeners.append((names := []).append)
        tier.cancel_uploads(key := payload(1).key.packed)
        assert names == [key]


@in_virtual_time
async def test_purge_counts_its_deletes_or_its_failure():
    tier = with_backend(AsyncMock(purge=AsyncMock(side_effect=[3, OSError("denied")])))
    await tier.purge(ENCODER.digest, bool)
    with pytest.raises(OSError, match="denied"):
        await tier.purge(ENCODER.digest, bool)
    assert (tier.counters()["removals"], tier.writer.denials) == (3, 1)
    await tier.close()


# Shutdown


@in_virtual_time
async def test_closing_ends_the_writers_and_warns_once_of_what_they_leave(caplog):
    async def hang(*arguments, **options):
        await asyncio.Event().wait()

    tier = with_backend(backend := AsyncMock(put=hang))
    put(tier, payload(1))
    for _ in range(2):
        await tier.close()
        assert len(asyncio.all_tasks()) == 1
    assert [record.message for record in caplog.records] == ["Shutting down with 1 unfinished cloud writes."]
    assert backend.close.await_count == 1
