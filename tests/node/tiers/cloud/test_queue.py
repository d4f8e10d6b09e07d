"""Tests for the bounds, ordering and retries of the cloud write queue."""

from __future__ import annotations

import random

import pytest
from edgecache.node.tiers.cloud.queue import (
    DELETE_BATCH_MAX,
    PUT_ATTEMPTS_MAX,
    CloudChange,
    WriteKind,
    WriteQueue,
    WriterPool,
)
from edgecache.protocol.keys import digest_of

from tests.seeds import soaked


def key(image: int, encoder: int = 0) -> bytes:
    return digest_of(b"image %d" % image) + digest_of(b"encoder %d" % encoder)


def data(size: int = 100) -> memoryview:
    return memoryview(bytes(size))


def make_queue(puts_bytes_max: int = 1000, removals_max: int = 5) -> WriteQueue:
    return WriteQueue(puts_bytes_max, removals_max)


def put(write_queue: WriteQueue, *images: int, must_replace: bool = False, size: int = 100) -> None:
    for image in images:
        write_queue.put(key(image), data(size), 0.0, must_replace=must_replace)


def take(write_queue: WriteQueue) -> list[CloudChange]:
    """Take a batch from the first pool that has one."""
    return next(filter(None, map(write_queue.take, WriterPool)), [])


def names(writes: list[CloudChange]) -> list[tuple[WriteKind, bytes]]:
    return [(write.kind, write.name) for write in writes]


def test_puts_are_written_in_order_of_arrival() -> None:
    write_queue = make_queue()
    put(write_queue, 1, 2)
    assert names(take(write_queue)) == [(WriteKind.PUT, key(1))]
    assert names(take(write_queue)) == [(WriteKind.PUT, key(2))]
    assert take(write_queue) == []


def test_full_queue_drops_oldest_put() -> None:
    write_queue = make_queue(puts_bytes_max=1000)
    put(write_queue, *range(12))
    assert (write_queue.dropped_puts, write_queue.queued_bytes) == (2, 1000)
    assert names(take(write_queue)) == [(WriteKind.PUT, key(2))]


def test_in_flight_writes_count_toward_limit() -> None:
    write_queue = make_queue(puts_bytes_max=1000)
    put(write_queue, 0, 1, size=450)
    batch = take(write_queue) + take(write_queue)
    put(write_queue, 2)
    assert not write_queue.put(key(3), data(200), 0.0, must_replace=False)
    assert (write_queue.dropped_puts, write_queue.queued_bytes, write_queue.is_full) == (1, 1000, True)
    write_queue.mark_done(batch)
    assert not write_queue.is_full
    assert write_queue.put(key(4), data(200), 0.0, must_replace=False)


@pytest.mark.parametrize("size", [501, 1000, 1001, 50_000])
def test_oversized_put_uploads_alone_and_outlasts_a_stream_of_small_ones(size: int) -> None:
    write_queue = make_queue(puts_bytes_max=1000)
    put(write_queue, 0)
    earlier = take(write_queue)
    put(write_queue, 1, size=size)
    put(write_queue, *range(2, 50))
    assert (take(write_queue), write_queue.queued_bytes) == ([], 1000 + size)
    write_queue.mark_done(earlier)
    oversized = take(write_queue)
    assert (names(oversized), take(write_queue)) == ([(WriteKind.PUT, key(1))], [])
    write_queue.mark_failed(oversized)
    assert names(take(write_queue)) == [(WriteKind.PUT, key(41))]


def test_second_oversized_put_is_refused_and_its_old_object_deleted() -> None:
    write_queue = make_queue(puts_bytes_max=1000)
    put(write_queue, 1, size=2000)
    assert not write_queue.put(key(2), data(2000), 0.0, must_replace=True)
    assert (names(take(write_queue)), write_queue.queued_bytes) == ([(WriteKind.REMOVE, key(2))], 2000)


def test_dropped_overwrite_queues_delete() -> None:
    write_queue = make_queue(puts_bytes_max=200)
    put(write_queue, 1, must_replace=True)
    put(write_queue, 2, 3)
    assert names(take(write_queue)) == [(WriteKind.REMOVE, key(1))]


def test_a_later_put_of_a_key_replaces_the_earlier_one() -> None:
    write_queue = make_queue()
    put(write_queue, 1, size=100)
    put(write_queue, 1, size=50)
    assert write_queue.queued_bytes == 50
    assert len(take(write_queue)) == 1
    assert take(write_queue) == []


def test_puts_and_deletes_supersede_each_other() -> None:
    write_queue = make_queue()
    put(write_queue, 1)
    write_queue.remove(WriteKind.REMOVE, key(1))
    put(write_queue, 2)
    write_queue.remove(WriteKind.REMOVE, key(2))
    put(write_queue, 2)
    assert names(take(write_queue)) == [(WriteKind.REMOVE, key(1))]
    assert names(take(write_queue)) == [(WriteKind.PUT, key(2))]


@pytest.mark.parametrize(
    ("kind", "name"), [(WriteKind.REMOVE_IMAGE, key(1)[:32]), (WriteKind.REMOVE_ENCODER, key(1)[32:])]
)
def test_image_or_encoder_delete_cancels_only_matching_puts(kind: WriteKind, name: bytes) -> None:
    write_queue = make_queue()
    other = key(2, encoder=2)
    put(write_queue, 1)
    write_queue.put(other, data(), 0.0, must_replace=False)
    write_queue.remove(kind, name)
    assert names(take(write_queue)) == [(kind, name)]
    assert names(take(write_queue)) == [(WriteKind.PUT, other)]


def test_deletes_are_batched() -> None:
    write_queue = make_queue(removals_max=DELETE_BATCH_MAX + 10)
    put(write_queue, 10_000)
    for image in range(DELETE_BATCH_MAX + 1):
        write_queue.remove(WriteKind.REMOVE, key(image))
    assert len(take(write_queue)) == DELETE_BATCH_MAX
    assert names(take(write_queue)) == [(WriteKind.REMOVE, key(DELETE_BATCH_MAX))]
    assert names(take(write_queue)) == [(WriteKind.PUT, key(10_000))]


def test_the_number_of_removals_is_bounded() -> None:
    write_queue = make_queue(removals_max=5)
    for image in range(7):
        write_queue.remove(WriteKind.REMOVE, key(image))
    assert write_queue.dropped_removals == 2
    assert [write.name for write in take(write_queue)] == [key(image) for image in range(2, 7)]


def test_writes_to_one_key_are_serialized() -> None:
    write_queue = make_queue()
    put(write_queue, 1)
    first = take(write_queue)
    put(write_queue, 1)
    assert take(write_queue) == []
    write_queue.mark_done(first)
    assert names(take(write_queue)) == [(WriteKind.PUT, key(1))]


def test_a_put_waits_for_a_running_removal_of_its_image() -> None:
    write_queue = make_queue()
    write_queue.remove(WriteKind.REMOVE_IMAGE, key(1)[:32])
    removal = take(write_queue)
    put(write_queue, 1, 2)
    assert names(take(write_queue)) == [(WriteKind.PUT, key(2))]
    assert take(write_queue) == []
    write_queue.mark_done(removal)
    assert names(take(write_queue)) == [(WriteKind.PUT, key(1))]


def test_cancel_uploads_drops_queued_puts_and_deletes_in_flight_puts() -> None:
    write_queue = make_queue()
    put(write_queue, 1, 2)
    first = take(write_queue)
    write_queue.cancel_uploads(key(1))
    write_queue.cancel_uploads(key(2))
    write_queue.cancel_uploads(key(3))
    assert take(write_queue) == []
    write_queue.mark_done(first)
    assert names(take(write_queue)) == [(WriteKind.REMOVE, key(1))]
    assert take(write_queue) == []


def test_cancel_uploads_accepts_image_digest() -> None:
    write_queue = make_queue()
    put(write_queue, 1, 2)
    write_queue.cancel_uploads(key(1)[:32])
    assert names(take(write_queue)) == [(WriteKind.PUT, key(2))]


def test_a_failed_put_is_retried_first_and_a_limited_number_of_times() -> None:
    write_queue = make_queue()
    put(write_queue, 1, 2)
    for _ in range(PUT_ATTEMPTS_MAX):
        batch = take(write_queue)
        assert names(batch) == [(WriteKind.PUT, key(1))]
        write_queue.mark_failed(batch)
    assert (write_queue.dropped_puts, write_queue.queued_bytes) == (1, 100)
    assert names(take(write_queue)) == [(WriteKind.PUT, key(2))]


def test_a_failed_removal_is_retried_until_it_succeeds() -> None:
    write_queue = make_queue()
    write_queue.remove(WriteKind.REMOVE, key(1))
    for _ in range(10 * PUT_ATTEMPTS_MAX):
        write_queue.mark_failed(take(write_queue))
    assert names(take(write_queue)) == [(WriteKind.REMOVE, key(1))]


def test_superseded_put_is_not_retried() -> None:
    write_queue = make_queue()
    put(write_queue, 1, size=100)
    first = take(write_queue)
    put(write_queue, 1, size=50)
    write_queue.mark_failed(first)
    assert (write_queue.queued_bytes, write_queue.dropped_puts) == (50, 0)


def test_pending_returns_effective_write() -> None:
    write_queue = make_queue()
    assert write_queue.pending(key(1)) is None
    put(write_queue, 1)
    assert (write_queue.pending(key(1)) or CloudChange(WriteKind.REMOVE, b"")).kind is WriteKind.PUT
    take(write_queue)
    assert (write_queue.pending(key(1)) or CloudChange(WriteKind.REMOVE, b"")).kind is WriteKind.PUT
    write_queue.remove(WriteKind.REMOVE_IMAGE, key(1)[:32])
    assert (write_queue.pending(key(1)) or CloudChange(WriteKind.PUT, b"")).kind is WriteKind.REMOVE_IMAGE
    assert write_queue.pending(key(2)) is None


@pytest.mark.parametrize("seed", [*range(4), *soaked(range(4, 20))])
def test_invariants_hold_after_random_operations(seed: int) -> None:
    rng = random.Random(seed)
    write_queue, in_flight = make_queue(puts_bytes_max=1000, removals_max=5), []
    for _ in range(500):
        image, encoder = rng.randrange(4), rng.randrange(2)
        match rng.randrange(7):
            case 0 | 1:
                size = rng.randrange(1, rng.choice([400, 1500]))
                write_queue.put(key(image, encoder), data(size), 0.0, must_replace=rng.random() < 0.5)
            case 2:
                kind = rng.choice([WriteKind.REMOVE, WriteKind.REMOVE_IMAGE, WriteKind.REMOVE_ENCODER])
                full_key = key(image, encoder)
                name = {
                    WriteKind.REMOVE: full_key,
                    WriteKind.REMOVE_IMAGE: full_key[:32],
                    WriteKind.REMOVE_ENCODER: full_key[32:],
                }[kind]
                write_queue.remove(kind, name)
            case 3:
                write_queue.cancel_uploads(rng.choice([key(image, encoder), key(image)[:32]]))
            case 4:
                if batch := rng.choice([take, WriteQueue.take_stale])(write_queue):
                    in_flight.append(batch)
            case 5 | 6:
                if in_flight:
                    rng.choice([write_queue.mark_done, write_queue.mark_failed])(
                        in_flight.pop(rng.randrange(len(in_flight)))
                    )
        write_queue.check()
    for batch in in_flight:
        write_queue.mark_done(batch)
    while batch := take(write_queue):
        write_queue.mark_done(batch)
    assert (len(write_queue), write_queue.queued_bytes) == (0, 0)
