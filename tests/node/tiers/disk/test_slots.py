"""Tests for slot sizes, segment layouts and slot allocation."""

from __future__ import annotations

import random

import pytest
from edgecache.node.tiers.disk.slots import (
    SEGMENT_BYTES_MIN,
    SEGMENT_HEADER_BYTES,
    Segment,
    SlotLocation,
    SlotTable,
    segment_bytes_for,
    slot_bytes_for,
)

MIB = 1024 * 1024


@pytest.mark.parametrize("record_bytes", [1, 255, 256, 257, 1060, 4096, 151_600, 151_601, MIB, 64 * MIB])
def test_a_slot_holds_its_record_and_wastes_a_32nd_at_most(record_bytes: int) -> None:
    slot_bytes = slot_bytes_for(record_bytes)
    assert record_bytes <= slot_bytes
    assert slot_bytes == 256 or slot_bytes < record_bytes * (1 + 1 / 32) + 1


def test_a_segment_is_a_256th_of_the_store_and_256_kib_at_least() -> None:
    assert segment_bytes_for(4096 * MIB) == 16 * MIB
    assert segment_bytes_for(16 * MIB) == SEGMENT_BYTES_MIN


def test_a_segment_has_eight_slots_unless_the_store_is_small() -> None:
    for capacity_bytes, slot_bytes, slots in ((64 * MIB, 155_648, 8), (64 * MIB, MIB, 2), (4096 * MIB, 155_648, 107)):
        segment = SlotTable(capacity_bytes).next_segment(slot_bytes)
        assert segment is not None
        assert segment.slots == slots
        assert segment.nbytes == SEGMENT_HEADER_BYTES + slots * slot_bytes, "nothing is left over"


def test_segments_are_created_up_to_capacity() -> None:
    slots = SlotTable(3 * 260 * 1024)
    for number in range(3):
        segment = slots.next_segment(4096)
        assert segment == Segment(number, 4096, 260 * 1024)
        slots.add(segment)
    assert slots.allocated_bytes == slots.capacity_bytes
    assert slots.next_segment(4096) is None


def test_reserved_bytes_count_toward_capacity() -> None:
    slots = SlotTable(520 * 1024)
    assert slots.next_segment(4096, reserved_bytes=260 * 1024) is not None
    assert slots.next_segment(4096, reserved_bytes=260 * 1024 + 1) is None


def test_a_record_larger_than_a_segment_has_one_of_its_own() -> None:
    segment = SlotTable(16 * MIB).next_segment(3 * MIB)
    assert segment == Segment(0, 3 * MIB, 3 * MIB + SEGMENT_HEADER_BYTES)
    assert segment.slots == 1


def test_a_slightly_larger_slot_is_used_before_evicting() -> None:
    slots = SlotTable(MIB)
    slots.add(Segment(0, 4096, MIB))
    assert slots.reserve_larger(3600) is None
    assert slots.reserve_larger(4096) is None
    assert slots.reserve_larger(3700) == SlotLocation(0, 0)


def test_freed_slot_is_reused() -> None:
    slots = SlotTable(MIB)
    slots.add(Segment(0, 256 * 1024, MIB))  # The header takes a page, which leaves three slots.
    places = [slots.reserve(256 * 1024) for n in range(4)]
    assert places[:3] == [SlotLocation(0, 0), SlotLocation(0, 1), SlotLocation(0, 2)]
    assert places[3] is None
    slots.free(SlotLocation(0, 1))
    assert slots.reserve(256 * 1024) == SlotLocation(0, 1)


def test_a_segment_is_drained_once_its_entries_fit_elsewhere() -> None:
    slots = SlotTable(2 * MIB)
    for number in range(2):
        slots.add(Segment(number, 256 * 1024, MIB))
    places = [slots.reserve(256 * 1024) for n in range(6)]
    for place in places[:2]:
        assert place is not None
        slots.free(place)
    assert slots.find_drainable(1024) is None  # one entry is left in segment 0, and segment 1 is full
    slots.free(SlotLocation(1, 0))
    assert slots.find_drainable(1024) == 0
    assert slots.find_drainable(256 * 1024) is None, "draining does not help the segment's own slot size"
    assert slots.find_drainable(1024, exclude={0}) == 1, "or evictions would go on until another segment is emptier"
    assert slots.find_drainable(1024, exclude={0, 1}) is None


def test_invariants_hold_after_random_operations() -> None:
    rng = random.Random(1)
    slots = SlotTable(8 * MIB)
    allocated: list[SlotLocation] = []
    for step in range(3000):
        size = rng.choice((1024, 65536, 98304))
        if rng.random() < 0.55:
            place = slots.reserve(size)
            if place is not None:
                allocated.append(place)
            elif (segment := slots.next_segment(size)) is not None:
                slots.add(segment)
        elif allocated:
            slots.free(allocated.pop(rng.randrange(len(allocated))))
        if step % 100 == 0:
            slots.check()
    for number in [segment.number for segment in slots.segments()]:
        slots.remove_segment(number)
    assert slots.allocated_bytes == 0
