"""Tests for the queue of pending disk writes."""

from __future__ import annotations

from edgecache.node.tiers.disk.queue import PutQueue


def filled(*sizes: int) -> PutQueue:
    queue = PutQueue()
    for number, size in enumerate(sizes):
        queue.add(b"%d" % number, memoryview(bytes(size)))
    return queue


def keys(queue: PutQueue, bytes_max: int) -> list[bytes]:
    return [key for key, _ in queue.start_batch(bytes_max)]


def test_a_batch_has_the_oldest_writes_and_at_least_one() -> None:
    queue = filled(100, 200, 300)
    assert keys(queue, 299) == [b"0"]
    assert keys(queue, 300) == [b"0", b"1"]
    assert keys(queue, 1) == [b"0"]
    queue.check()


def test_a_later_write_of_a_key_keeps_the_place_of_the_earlier_one() -> None:
    queue = filled(100, 200)
    queue.add(b"0", None)
    assert keys(queue, 1000) == [b"0", b"1"]
    assert (queue.nbytes, queue.last_number) == (200, 3)
    put = queue.get(b"0")
    assert put is not None
    assert put.data is None
    queue.check()


def test_put_during_write_stays_queued() -> None:
    queue = filled(100)
    [(key, put)] = queue.start_batch(1000)
    queue.add(key, memoryview(bytes(50)))
    queue.mark_done(key, put)
    assert (key in queue, queue.nbytes, queue.completed_number) == (True, 50, 1)
    [(key, put)] = queue.start_batch(1000)
    queue.mark_done(key, put)
    assert (len(queue), queue.nbytes, queue.completed_number) == (0, 0, 2)
