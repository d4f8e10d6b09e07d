"""Tests for the bounds, ordering and retries of the cloud write queue."""

from __future__ import annotations

import random

import pytest
from edgecache.node.store.cloud.queue import DELETE_BATCH_MAX, PUT_ATTEMPTS_MAX, CloudChange, WriteKind, WriteQueue
from edgecache.protocol.keys import digest_of


def key(image: int, encoder: int = 0) -> bytes:
    return digest_of(b"image %d" % image) + digest_of(b"encoder %d" % encoder)


def data(size: int = 100) -> memoryview:
    return memoryview(bytes(size))


def queue(puts_bytes_max: int = 1000, removals_max: int = 5) -> WriteQueue:
    return WriteQueue(puts_bytes_max, removals_max)


def put(where: WriteQueue, *images: int, must_replace: bool = False, size: int = 100) -> None:
    for image in images:
        where.put(key(image), data(size), 0.0, must_replace=must_replace)


def names(writes: list[CloudChange]) -> list[tuple[WriteKind, bytes]]:
    return [(write.kind, write.name) for write in writes]


def test_puts_are_written_in_order_of_arrival() -> None:
    made = queue()
    put(made, 1, 2)
    assert names(made.take()) == [(WriteKind.PUT, key(1))]
    assert names(made.take()) == [(WriteKind.PUT, key(2))]
    assert made.take() == []


def test_full_queue_drops_oldest_put() -> None:
    made = queue(puts_bytes_max=1000)
    put(made, *range(12))
    assert (made.dropped_puts, made.queued_bytes) == (2, 1000)
    assert names(made.take()) == [(WriteKind.PUT, key(2))]


def test_in_flight_writes_count_toward_limit() -> None:
    made = queue(puts_bytes_max=1000)
    put(made, 1, size=900)
    taken = made.take()
    put(made, 2)
    assert not made.put(key(3), data(200), 0.0, must_replace=False)
    assert (made.dropped_puts, made.queued_bytes) == (2, 900)
    made.mark_done(taken)
    assert made.put(key(4), data(200), 0.0, must_replace=False)


def test_a_payload_larger_than_the_whole_queue_is_refused() -> None:
    made = queue(puts_bytes_max=1000)
    assert not made.put(key(1), data(1001), 0.0, must_replace=False)
    assert len(made) == 0


def test_dropped_overwrite_queues_delete() -> None:
    made = queue(puts_bytes_max=100)
    put(made, 1, must_replace=True)
    put(made, 2)
    assert names(made.take()) == [(WriteKind.REMOVE, key(1))]


def test_a_later_put_of_a_key_replaces_the_earlier_one() -> None:
    made = queue()
    put(made, 1, size=100)
    put(made, 1, size=50)
    assert made.queued_bytes == 50
    assert len(made.take()) == 1
    assert made.take() == []


def test_puts_and_deletes_supersede_each_other() -> None:
    made = queue()
    put(made, 1)
    made.remove(WriteKind.REMOVE, key(1))
    put(made, 2)
    made.remove(WriteKind.REMOVE, key(2))
    put(made, 2)
    assert names(made.take()) == [(WriteKind.REMOVE, key(1))]
    assert names(made.take()) == [(WriteKind.PUT, key(2))]


@pytest.mark.parametrize(
    ("kind", "name"), [(WriteKind.REMOVE_IMAGE, key(1)[:32]), (WriteKind.REMOVE_ENCODER, key(1)[32:])]
)
def test_image_or_encoder_delete_cancels_only_matching_puts(kind: WriteKind, name: bytes) -> None:
    made = queue()
    other = key(2, encoder=2)
    put(made, 1)
    made.put(other, data(), 0.0, must_replace=False)
    made.remove(kind, name)
    assert names(made.take()) == [(kind, name)]
    assert names(made.take()) == [(WriteKind.PUT, other)]


def test_deletes_are_prioritized_and_batched() -> None:
    made = queue(removals_max=DELETE_BATCH_MAX + 10)
    put(made, 10_000)
    for image in range(DELETE_BATCH_MAX + 1):
        made.remove(WriteKind.REMOVE, key(image))
    assert len(made.take()) == DELETE_BATCH_MAX
    assert names(made.take()) == [(WriteKind.REMOVE, key(DELETE_BATCH_MAX))]
    assert names(made.take()) == [(WriteKind.PUT, key(10_000))]


def test_the_number_of_removals_is_bounded() -> None:
    made = queue(removals_max=5)
    for image in range(7):
        made.remove(WriteKind.REMOVE, key(image))
    assert made.dropped_removals == 2
    assert [write.name for write in made.take()] == [key(image) for image in range(2, 7)]


def test_writes_to_one_key_are_serialized() -> None:
    made = queue()
    put(made, 1)
    first = made.take()
    put(made, 1)
    assert made.take() == []
    made.mark_done(first)
    assert names(made.take()) == [(WriteKind.PUT, key(1))]


def test_a_put_waits_for_a_running_removal_of_its_image() -> None:
    made = queue()
    made.remove(WriteKind.REMOVE_IMAGE, key(1)[:32])
    removal = made.take()
    put(made, 1, 2)
    assert names(made.take()) == [(WriteKind.PUT, key(2))]
    assert made.take() == []
    made.mark_done(removal)
    assert names(made.take()) == [(WriteKind.PUT, key(1))]


def test_cancel_uploads_drops_queued_puts_and_deletes_in_flight_puts() -> None:
    made = queue()
    put(made, 1, 2)
    first = made.take()
    made.cancel_uploads(key(1))
    made.cancel_uploads(key(2))
    made.cancel_uploads(key(3))
    assert made.take() == []
    made.mark_done(first)
    assert names(made.take()) == [(WriteKind.REMOVE, key(1))]
    assert made.take() == []


def test_cancel_uploads_accepts_image_digest() -> None:
    made = queue()
    put(made, 1, 2)
    made.cancel_uploads(key(1)[:32])
    assert names(made.take()) == [(WriteKind.PUT, key(2))]


def test_a_failed_put_is_retried_first_and_a_limited_number_of_times() -> None:
    made = queue()
    put(made, 1, 2)
    for _ in range(PUT_ATTEMPTS_MAX):
        taken = made.take()
        assert names(taken) == [(WriteKind.PUT, key(1))]
        made.mark_failed(taken)
    assert (made.dropped_puts, made.queued_bytes) == (1, 100)
    assert names(made.take()) == [(WriteKind.PUT, key(2))]


def test_a_failed_removal_is_retried_until_it_succeeds() -> None:
    made = queue()
    made.remove(WriteKind.REMOVE, key(1))
    for _ in range(10 * PUT_ATTEMPTS_MAX):
        made.mark_failed(made.take())
    assert names(made.take()) == [(WriteKind.REMOVE, key(1))]


def test_superseded_put_is_not_retried() -> None:
    made = queue()
    put(made, 1, size=100)
    first = made.take()
    put(made, 1, size=50)
    made.mark_failed(first)
    assert (made.queued_bytes, made.dropped_puts) == (50, 0)


def test_pending_returns_effective_write() -> None:
    made = queue()
    assert made.pending(key(1)) is None
    put(made, 1)
    assert (made.pending(key(1)) or CloudChange(WriteKind.REMOVE, b"")).kind is WriteKind.PUT
    made.take()
    assert (made.pending(key(1)) or CloudChange(WriteKind.REMOVE, b"")).kind is WriteKind.PUT
    made.remove(WriteKind.REMOVE_IMAGE, key(1)[:32])
    assert (made.pending(key(1)) or CloudChange(WriteKind.PUT, b"")).kind is WriteKind.REMOVE_IMAGE
    assert made.pending(key(2)) is None


@pytest.mark.parametrize("seed", range(20))
def test_invariants_hold_after_random_operations(seed: int) -> None:
    rng = random.Random(seed)
    made, under_way = queue(puts_bytes_max=1000, removals_max=5), []
    for _ in range(500):
        image, encoder = rng.randrange(4), rng.randrange(2)
        match rng.randrange(7):
            case 0 | 1:
                made.put(key(image, encoder), data(rng.randrange(1, 400)), 0.0, must_replace=rng.random() < 0.5)
            case 2:
                kind = rng.choice([WriteKind.REMOVE, WriteKind.REMOVE_IMAGE, WriteKind.REMOVE_ENCODER])
                whole = key(image, encoder)
                name = {
                    WriteKind.REMOVE: whole,
                    WriteKind.REMOVE_IMAGE: whole[:32],
                    WriteKind.REMOVE_ENCODER: whole[32:],
                }[kind]
                made.remove(kind, name)
            case 3:
                made.cancel_uploads(rng.choice([key(image, encoder), key(image)[:32]]))
            case 4:
                if taken := made.take():
                    under_way.append(taken)
            case 5 | 6:
                if under_way:
                    rng.choice([made.mark_done, made.mark_failed])(under_way.pop(rng.randrange(len(under_way))))
        made.check()
    for taken in under_way:
        made.mark_done(taken)
    while taken := made.take():
        made.mark_done(taken)
    assert (len(made), made.queued_bytes) == (0, 0)
