"""Tests for slot reuse and lazy deletion in columnar policy storage."""

from __future__ import annotations

import random
from array import array

import numpy as np
from edgecache.node.eviction.slots import SLOT_BITS, SlotMap, StampedQueue, rebase_timestamps


def test_released_slot_is_reused() -> None:
    column = array("I")
    slots: SlotMap[str] = SlotMap(column)
    first, second = slots.add("a"), slots.add("b")
    slots.release("a")
    slots.check()
    assert slots.add("c") == first != second
    assert slots.keys[first] == "c"
    assert len(column) == len(slots) == 2


def test_the_dictionary_stays_in_proportion_to_its_entries() -> None:
    slots: SlotMap[int] = SlotMap()
    for key in range(1000):
        slots.add(key)
    fresh = slots.numbers.copy().__sizeof__()
    for key in range(1000, 20_000):
        slots.release(key - 1000)
        slots.add(key)
    slots.check()
    assert slots.numbers.__sizeof__() <= 2 * fresh


def queue_of(stamps: array[int], pushes: list[tuple[int, int]]) -> StampedQueue:
    queue = StampedQueue(stamps)
    for stamp, slot in pushes:
        stamps[slot] = stamp
        queue.push(stamp, slot)
    return queue


def test_the_first_slot_has_the_oldest_stamp() -> None:
    stamps = array("I", [0, 0, 0])
    queue = queue_of(stamps, [(1, 0), (2, 1), (3, 2), (4, 0)])
    assert queue.peek() == 1
    stamps[1] = 0  # a free slot
    assert queue.peek() == 2
    assert queue.live_slots() == [2, 0]


def test_compacting_and_filling_keep_the_order() -> None:
    rng = random.Random(1)
    stamps = array("I", bytes(400))
    queue = queue_of(stamps, [(stamp, rng.randrange(100)) for stamp in range(1, 1000)])
    order = queue.live_slots()
    queue.compact_if_needed(100)
    assert queue.live_slots() == order
    assert len(queue.items) == len(order)
    queue.fill(np.array(sorted(order)))
    assert queue.live_slots() == order


def test_peek_on_empty_queue_finds_no_slot() -> None:
    assert StampedQueue(array("I")).peek() == -1
    assert SLOT_BITS == 32


def test_rebasing_timestamps_preserves_zero() -> None:
    times = array("I", [0, 1, 50, 100, 150])
    rebase_timestamps(times, 100)
    assert times.tolist() == [0, 1, 1, 1, 50]


def test_compacting_and_filling_a_partly_consumed_queue_lose_nothing():
    queue = queue_of(array("I", [0, 0, 0]), [(1, 0), (2, 1), (3, 2), (4, 0)])
    queue.peek()
    queue.compact()
    assert queue.live_slots() == [1, 2, 0]
    queue.at += 1
    queue.fill(np.array([0, 1, 2]))
    assert queue.live_slots() == [1, 2, 0]


def test_dictionary_is_copied_after_half_of_its_entries_have_been_replaced():
    slots, copied_at = SlotMap(), []
    for key in range(100):
        slots.add(key)
    for key in range(100, 300):
        slots.release(key - 100)
        before = slots.numbers
        slots.add(key)
        if slots.numbers is not before:
            copied_at.append(key)
    assert set(np.diff(copied_at)) == {51}


def test_queue_remembers_its_head_and_is_compacted_only_once_it_is_mostly_stale():
    queue = queue_of(array("I", [0]), [(stamp, 0) for stamp in range(1, 67)])
    assert (queue.peek(), queue.at) == (0, 65)
    queue.compact_if_needed(1)
    assert len(queue.items) == 66
    queue.compact_if_needed(0)
    assert len(queue.items) == 1
