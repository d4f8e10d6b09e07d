"""Tests for the cloud tier in virtual time, using an object store with fault injection."""

from __future__ import annotations

import asyncio
import math
import random
from unittest.mock import AsyncMock

import pytest
from edgecache.common.network.circuit_breaker import BreakerState
from edgecache.common.objectstore import names
from edgecache.common.objectstore.base import ObjectStoreError
from edgecache.node.tiers.cloud.cloud_tier import (
    MISSED_UPLOAD_S,
    NEGATIVE_TTL_S,
    SAMPLE_INTERVAL_S,
    CloudCostModel,
    CloudTier,
)
from edgecache.node.tiers.cloud.link import SLOW_READ_S
from edgecache.node.tiers.cloud.object_backend import ObjectBackend
from edgecache.node.tiers.cloud.queue import DELETE_BATCH_MAX, WriteKind, WriteQueue
from edgecache.node.tiers.cloud.writer import WRITERS
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, digest_of
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.common.objectstore.faulty import Buffer

from .helpers import DECLARED, ENCODER, cloud, listen, object_of, payload, put, start_trial, with_backend


async def until_open(tier: CloudTier) -> None:
    for image in range(1000, 1003):
        with pytest.raises(OSError, match="the cloud"):
            await tier.get(payload(image).key.packed)
    assert tier.read_link.breaker.state is BreakerState.OPEN


@in_virtual_time
async def test_internal_error_releases_breaker_trial() -> None:
    async with cloud() as (tier, objects):
        objects.is_out = True
        await until_open(tier)
        await asyncio.sleep(tier.read_link.breaker.deadline())
        objects.is_out = False
        objects.versions = None  # type: ignore[assignment]
        objects.held[object_of(payload(1))] = b""
        with pytest.raises(TypeError):
            await tier.get(payload(1).key.packed)
        assert await tier.get(payload(2).key.packed) is None


# -- reading ----------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_another_node_reads_what_one_node_put() -> None:
    async with cloud() as (tier, objects):
        entry = payload(1)
        put(tier, entry)
        assert await tier.flush()
        assert objects.held[object_of(entry)] == entry.data
        now = asyncio.get_running_loop().time
        other = CloudTier(ObjectBackend(objects, now), now=now, rng=random.Random(2), queue=WriteQueue())
        assert await other.get(entry.key.packed) == entry.data
        await other.close()


@in_virtual_time
async def test_newer_formats_have_names_that_older_nodes_do_not_read() -> None:
    async with cloud() as (tier, objects):
        plain = payload(1, DECLARED).with_stamp(1)
        newer = payloads.encode(plain.array(), plain.key, note={"prompt": "?"}).with_stamp(2)
        key, second = plain.key.packed, names.feature_name_v2(plain.key.packed)
        for entry, expected_name, stale_name in (
            (plain, object_of(plain), second),
            (newer, second, object_of(plain)),
        ) * 2:
            put(tier, entry)  # Each client put overwrites the previous value.
            assert await tier.flush()
            assert objects.held[expected_name] == entry.data
            assert stale_name not in objects.held
            assert await tier.get(key) == entry.data
        assert (await tier.remove_and_wait([key], 5.0)).total() == 1
        assert second not in objects.held


@in_virtual_time
async def test_a_node_without_encoders_learns_them_from_the_cloud() -> None:
    async with cloud() as (tier, objects):
        put(tier, payload(1), payload(2, DECLARED))
        assert await tier.flush()
        await objects.put(names.descriptor_name(digest_of(b"a lie")), names.serialize_identity(ENCODER))
        await objects.put(names.descriptor_name(digest_of(b"nonsense")), b"{")
        for known in await asyncio.gather(tier.encoders(), tier.encoders()):
            assert sorted(known, key=str) == [ENCODER, DECLARED]
        later = EncoderIdentity.declared("later", "1")
        await objects.put(names.descriptor_name(later.digest), names.serialize_identity(later))
        assert later not in await tier.encoders()  # The listing is cached.
        await asyncio.sleep(NEGATIVE_TTL_S)
        assert later in await tier.encoders()


@in_virtual_time
async def test_internal_error_does_not_block_other_writes(caplog: pytest.LogCaptureFixture) -> None:
    async with cloud() as (tier, objects):
        write = objects.put

        async def faulty_put(name: str, data: Buffer) -> None:
            if name in bad:
                raise KeyError("a fault in this node")
            await write(name, data)

        objects.put = faulty_put  # type: ignore[method-assign]
        bad = {object_of(payload(image)) for image in range(WRITERS)}
        put(tier, *map(payload, range(WRITERS + 1)))
        assert await tier.flush()
        assert object_of(payload(WRITERS)) in objects.held
        assert caplog.text.count("KeyError: 'a fault in this node'") == WRITERS


@in_virtual_time
async def test_reads_see_queued_writes() -> None:
    async with cloud() as (tier, objects):
        objects.is_out = True
        entry = payload(1)
        put(tier, entry)
        assert await tier.get(entry.key.packed) == entry.data
        assert tier.should_query(entry.key.packed, 0.001)
        tier.remove(entry.key.packed)
        assert await tier.get(entry.key.packed) is None
        assert not tier.should_query(entry.key.packed, None)


@in_virtual_time
async def test_delete_backlog_drains_over_slow_uplink() -> None:
    async with cloud() as (tier, objects):
        objects.is_out = True
        for image in range(DELETE_BATCH_MAX):
            tier.remove(payload(image, dim=1).key.packed)
        await asyncio.sleep(10)
        objects.is_out, objects.delay_s = False, 0.7
        await asyncio.sleep(300)
        assert len(tier._queue) == 0
        assert not tier.is_failing


@in_virtual_time
async def test_batched_deletes_limit_concurrency() -> None:
    async with cloud() as (tier, objects):
        encoders = [EncoderIdentity.declared("mine", str(version)) for version in range(20)]
        entries = [payload(image, encoder) for image in range(4) for encoder in encoders]
        put(tier, *entries, kept := payload(4, encoders[0]))
        assert await tier.flush()
        objects.delay_s = 0.01
        assert (
            await tier.remove_and_wait([digest_of(b"image %d" % image) for image in range(4)], 60.0)
        ).total() == len(entries)
        assert [name for name in objects.held if name.startswith(names.FEATURES)] == [object_of(kept)]
        assert 10 < objects.waiting_max <= 20, "the limit covers four writers"


@in_virtual_time
async def test_miss_is_cached_for_one_minute() -> None:
    async with cloud() as (tier, objects):
        entry = payload(1)
        assert await tier.get(entry.key.packed) is None
        calls_before = objects.count("open")
        assert await tier.get(entry.key.packed) is None
        assert not tier.should_query(entry.key.packed, None)
        assert objects.count("open") == calls_before
        objects.held[object_of(entry)], objects.versions[object_of(entry)] = bytes(entry.data), 1
        await asyncio.sleep(NEGATIVE_TTL_S + 1)
        assert tier.should_query(entry.key.packed, None)
        assert await tier.get(entry.key.packed) == entry.data


@in_virtual_time
async def test_put_clears_negative_cache() -> None:
    async with cloud() as (tier, _):
        entry = payload(1)
        assert await tier.get(entry.key.packed) is None
        put(tier, entry)
        await tier.flush()
        assert await tier.get(entry.key.packed) == entry.data


@in_virtual_time
async def test_half_open_breaker_allows_one_trial() -> None:
    async with cloud() as (tier, objects):
        objects.is_out = True
        await until_open(tier)
        calls_before = len(objects.calls)
        with pytest.raises(ObjectStoreError, match="failed too often"):
            await tier.get(payload(1).key.packed)
        assert not tier.should_query(payload(1).key.packed, None)
        assert len(objects.calls) == calls_before
        objects.is_out = False
        await asyncio.sleep(2.0)
        assert await tier.get(payload(1).key.packed) is None
        assert not tier.is_failing


@in_virtual_time
async def test_hung_cloud_opens_breaker(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with cloud() as (tier, objects):
        objects.hangs = True
        waiting = [asyncio.ensure_future(tier.get(payload(image).key.packed)) for image in range(3)]
        await asyncio.sleep(SLOW_READ_S + 0.1)
        assert tier.is_failing
        assert tier.counters()["state"] == "open"
        assert caplog.text.count("degraded: cloud reads are failing (no response within 5 s)") == 1
        for task in waiting:
            with pytest.raises(ObjectStoreError):
                await task
        assert asyncio.get_running_loop().time() <= 31


@in_virtual_time
async def test_canceled_read_releases_breaker_trial() -> None:
    async with cloud() as (tier, objects):
        objects.is_out = True
        await until_open(tier)
        objects.is_out, objects.delay_s = False, 1.0
        await asyncio.sleep(2.0)
        trial = asyncio.ensure_future(tier.get(payload(1).key.packed))
        await asyncio.sleep(0.1)
        assert not tier.should_query(payload(2).key.packed, None)
        trial.cancel()
        await asyncio.sleep(0.1)
        assert await tier.get(payload(2).key.packed) is None


@in_virtual_time
async def test_fast_encoder_skips_slow_cloud() -> None:
    async with cloud() as (tier, objects):
        objects.delay_s = 0.3
        for image in range(200):
            assert await tier.get(payload(image).key.packed) is None
        key = payload(1000).key.packed
        assert not tier.should_query(key, encode_s=0.1)
        assert tier.should_query(key, encode_s=2.0)  # A miss costs no time, because the encoder runs meanwhile.
        assert tier.should_query(key, encode_s=None)


# -- writing ----------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_writes_stay_queued_during_outage() -> None:
    async with cloud() as (tier, objects):
        objects.is_out = True
        entries = [payload(image) for image in range(20)]
        put(tier, *entries)
        await asyncio.sleep(20)
        assert not await tier.flush()
        assert len(objects.calls) < 40  # The circuit breaker suppresses most attempts.
        objects.is_out = False
        await asyncio.sleep(60)
        assert await tier.flush()
        assert all(object_of(entry) in objects.held for entry in entries)
        assert tier.counters()["uploads_dropped"] == 0


@in_virtual_time
async def test_persistently_failing_put_is_dropped_without_blocking_others() -> None:
    async with cloud() as (tier, objects):
        entries = [payload(image) for image in range(20)]
        objects.poison = object_of(entries[0])
        put(tier, *entries)
        await asyncio.sleep(60)
        put(tier, payload(20))  # A successful write shows that the failures are not an outage.
        await asyncio.sleep(60)
        assert len([name for name in objects.held if name.startswith("features/")]) == 20
        assert tier.counters()["uploads_dropped"] == 1
        assert not tier.is_failing


@pytest.mark.slow
@in_virtual_time
async def test_an_outage_of_hours_takes_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgecache.node.tiers.cloud.writer.RETRY_S", 5.0)  # Paused writers poll at this interval.
    size = payload(0).nbytes
    async with cloud(queue_bytes=10 * size) as (tier, objects):
        objects.is_out = True
        for image in range(1000):
            put(tier, payload(image))
            await asyncio.sleep(10)
            assert tier.queued_bytes <= 10 * size
        assert tier.counters()["queued"] <= 10
        assert tier.counters()["uploads_dropped"] >= 990
        objects.is_out = False
        await asyncio.sleep(120)
        assert object_of(payload(999)) in objects.held  # The queue keeps the newest puts.


@in_virtual_time
async def test_the_same_payload_is_not_sent_twice() -> None:
    async with cloud() as (tier, objects):
        entry = payload(1, dim=20_000)
        put(tier, entry)
        await tier.flush()
        put(tier, entry)
        await tier.flush()
        assert objects.count("put", "features/") == 1
        assert (tier.counters()["uploads"], tier.counters()["uploads_skipped"]) == (1, 1)


@pytest.mark.parametrize("dim", [64, 20_000])
def test_new_features_of_a_key_replace_older_ones(dim: int) -> None:
    @in_virtual_time
    async def scenario() -> None:
        async with cloud() as (tier, objects):
            older, newer = (payload(1, DECLARED, seed, dim) for seed in (1, 2))
            put(tier, older)
            await tier.flush()
            put(tier, newer)
            await tier.flush()
            assert objects.held[object_of(newer)] == newer.data

    scenario()


@in_virtual_time
async def test_dropped_overwrite_deletes_stale_object() -> None:
    size = payload(1, DECLARED).nbytes
    async with cloud(queue_bytes=2 * size) as (tier, objects):
        older, newer = (payload(1, DECLARED, seed).with_stamp(seed) for seed in (1, 2))
        put(tier, older, kept := payload(1))
        await tier.flush()
        objects.is_out = True
        put(tier, newer, *(payload(image) for image in range(2, 8)))  # The queue overflows and drops `newer`.
        objects.is_out = False
        await asyncio.sleep(30)
        await tier.flush()
        assert object_of(older) not in objects.held
        assert object_of(kept) in objects.held


@in_virtual_time
async def test_encoder_is_described_once_alongside_its_features() -> None:
    async with cloud() as (tier, objects):
        put(tier, *(payload(image) for image in range(5)))
        await tier.flush()
        assert objects.held[names.descriptor_name(ENCODER.digest)] == names.serialize_identity(ENCODER)
        put(tier, payload(9))
        await tier.flush()
        assert 1 <= objects.count("put", "encoders/") <= 4  # At most once per writer.


@in_virtual_time
async def test_close_flushes_pending_writes() -> None:
    async with cloud() as (tier, objects):
        objects.delay_s = 0.1
        entries = [payload(image) for image in range(8)]
        put(tier, *entries)
        await tier.close()
        assert all(object_of(entry) in objects.held for entry in entries)
        assert not tier.put(entries[0].key.packed, entries[0].data)


@in_virtual_time
async def test_closing_does_not_wait_for_a_hanging_cloud() -> None:
    async with cloud() as (tier, objects):
        objects.hangs = True
        put(tier, payload(1))
        await asyncio.sleep(1)
        started = asyncio.get_running_loop().time()
        await tier.close()
        assert asyncio.get_running_loop().time() - started < 6


@in_virtual_time
async def test_a_node_without_write_permission_still_reads() -> None:
    async with cloud() as (tier, objects):
        stored = payload(0)
        objects.held[object_of(stored)], objects.versions[object_of(stored)] = bytes(stored.data), 1
        objects.denied = {"put", "delete"}
        put(tier, *(payload(image) for image in range(1, 10)))
        assert not await tier.flush()
        assert await tier.get(stored.key.packed) == stored.data
        assert (await tier.remove_and_wait([stored.key.packed], 5.0)).total() == 1
        assert not await tier.flush()
        known = tier.counters()
        assert (known["uploads_dropped"], known["removals_dropped"], known["queued"]) == (0, 0, 10)
        errors = known["read_error"], known["upload_error"], known["delete_error"]
        assert errors == ("", "no right to put", "no right to delete")


@in_virtual_time
async def test_a_refusal_is_logged_once_and_shown_until_it_ends(caplog: pytest.LogCaptureFixture) -> None:
    async with cloud() as (tier, objects):
        objects.refusal = "ExpiredToken: the session token has expired"
        put(tier, *(payload(image) for image in range(5)))
        await asyncio.sleep(100)
        assert [record.getMessage() for record in caplog.records] == [
            "degraded: cloud uploads are failing (ExpiredToken: the session token has expired). The node keeps trying."
        ]
        assert tier.counters()["trouble"] == objects.refusal
        objects.refusal = ""
        await asyncio.sleep(100)
        assert len(objects.held) == 6
        assert tier.counters()["trouble"] == ""


@in_virtual_time
async def test_repeated_read_rejections_are_logged_once_although_uploads_succeed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with cloud() as (tier, objects):
        put(tier, payload(0))
        assert await tier.flush()
        objects.denied = {"open"}
        for image in range(1, 300):
            put(tier, payload(image).with_stamp(1))
            with pytest.raises(OSError, match="the cloud"):
                await tier.get(payload(1000 + image).key.packed)
            await asyncio.sleep(1)
        messages = [record.getMessage() for record in caplog.records]
        assert messages == ["degraded: cloud reads are failing (no right to open). The node keeps trying."]


# -- removing ---------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_remove_and_wait_returns_deleted_count() -> None:
    async with cloud() as (tier, objects):
        entry, user_entry = payload(1), payload(1, DECLARED)
        put(tier, entry, user_entry, payload(2))
        await tier.flush()
        assert (await tier.remove_and_wait([entry.key.packed], 1.0)).total() == 1
        assert (await tier.remove_and_wait([entry.key.packed], 1.0)).total() == 0
        assert (await tier.remove_and_wait([entry.key.digest], 1.0)).total() == 1  # This deletes `user_entry`.
        assert [name for name in objects.held if name.startswith("features/")] == [object_of(payload(2))]


@in_virtual_time
async def test_without_listing_an_image_is_removed_for_known_encoders() -> None:
    async with cloud() as (tier, objects):
        tier.writer.encoder_sources.append(lambda: [ENCODER, DECLARED])
        entry, user_entry = payload(1), payload(1, DECLARED)
        put(tier, entry, user_entry, payload(2))
        await tier.flush()
        objects.denied = {"list"}
        assert (await tier.remove_and_wait([entry.key.digest], 1.0)).total() == 2
        assert [name for name in objects.held if name.startswith("features/")] == [object_of(payload(2))]
        assert names.tombstone_name(entry.key.packed) in objects.held  # Other nodes may find the entry in a pack.
        assert await tier.encoders() == []
        tier.remove_encoder(ENCODER.digest)
        assert await tier.flush()
        assert not tier.is_failing


@in_virtual_time
async def test_deletes_are_batched() -> None:
    async with cloud() as (tier, objects):
        objects.delay_s = 0.01
        await tier.remove_and_wait([payload(image).key.packed for image in range(200)], 10.0)
        assert objects.count("size") == 400  # Each key has two possible object names.
        assert 1 < objects.waiting_max <= 16


@in_virtual_time
async def test_delete_is_retried_after_outage() -> None:
    async with cloud() as (tier, objects):
        entry = payload(1)
        put(tier, entry, kept := payload(1, DECLARED))
        await tier.flush()
        objects.is_out = True
        for image in range(2, 5):
            await tier.remove_and_wait([payload(image).key.packed], 0.1)
        started = asyncio.get_running_loop().time()
        assert (await tier.remove_and_wait([entry.key.packed], 1.0)).total() == 0
        assert asyncio.get_running_loop().time() == started
        assert await tier.get(entry.key.packed) is None
        objects.is_out = False
        await asyncio.sleep(60)
        assert object_of(entry) not in objects.held
        assert object_of(kept) in objects.held


@in_virtual_time
async def test_canceled_in_flight_upload_is_deleted() -> None:
    async with cloud() as (tier, objects):
        objects.delay_s = 1.0
        entry = payload(1)
        put(tier, entry, kept := payload(2))
        await asyncio.sleep(0.5)
        tier.cancel_uploads(entry.key.digest)
        await tier.flush()
        assert object_of(entry) not in objects.held
        assert object_of(kept) in objects.held


@in_virtual_time
async def test_has_encoder_is_true_until_last_entry_is_deleted() -> None:
    async with cloud() as (tier, _):
        entries = [payload(1), payload(2)]
        put(tier, *entries)
        for entry in entries:
            await tier.flush()
            assert await tier.has_encoder(ENCODER.digest)
            tier.remove(entry.key.packed)
        await tier.flush()
        assert not await tier.has_encoder(ENCODER.digest)


@in_virtual_time
async def test_remove_encoder_deletes_its_entries_and_keeps_its_description() -> None:
    async with cloud() as (tier, objects):
        put(tier, payload(1), payload(2), payload(3, DECLARED))
        await tier.flush()
        tier.remove_encoder(ENCODER.digest)
        await tier.flush()
        descriptions = {names.descriptor_name(encoder.digest) for encoder in (ENCODER, DECLARED)}
        assert set(objects.held) == {*descriptions, object_of(payload(3, DECLARED))}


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


# The cloud is asked unless measurements say that it loses to the encoder.
def model_after(hits=(), misses=()):
    model = CloudCostModel()
    for is_hit, latencies in (True, hits), (False, misses):
        for seconds in latencies:
            model.record_response(0.0, seconds, is_hit=is_hit)
    return model


@pytest.mark.parametrize("history", [{}, {"hits": [9.0]}, {"misses": [0.01] * 400}, {"hits": [9.0, 0.01, 9.0]}])
def test_fast_encoder_asks_a_cloud_that_has_not_proved_slower(history):
    assert model_after(**history).should_query(0.0, encode_s=0.02)


def test_encoder_does_not_wait_for_an_unmeasured_cloud():
    assert model_after().miss_latency_s == math.inf
    assert model_after(misses=[9.0, 0.01, 0.02]).miss_latency_s == 0.02


def test_slow_misses_do_not_rule_out_a_library():
    model = model_after(misses=[0.3] * 3)
    assert not model.should_query(0.0, encode_s=0.2)
    assert model.should_query(0.0, encode_s=0.2, is_known=True)
    assert model.should_query(0.0, encode_s=0.4)


def test_losing_downloads_become_one_a_minute_until_the_link_improves():
    model, asked = model_after(hits=[0.3] * 3), []
    for now in range(int(3 * SAMPLE_INTERVAL_S) + 3):
        if model.should_query(now, encode_s=0.2, is_known=True):
            asked.append(now)
            model.record_response(now, 0.3 if now < 150 else 0.1, is_hit=True)
    assert asked == [60, 120, 180, 181, 182]
