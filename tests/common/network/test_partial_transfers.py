"""Tests for saving, resuming and expiring interrupted transfers."""

from __future__ import annotations

import random

import pytest
from edgecache.common.network.partial_transfers import PARTIAL_BYTES_MIN, PARTIAL_TTL_S, PartialTransfers
from edgecache.protocol.connection import BLOB_BYTES_MAX
from edgecache.protocol.messages import ResumePoint

KEY, OTHER = bytes(64), b"\1" * 64
PAYLOAD = random.Random(0).randbytes(5 * PARTIAL_BYTES_MIN)
MIN = PARTIAL_BYTES_MIN


def test_prefix_and_remainder_assemble_payload() -> None:
    partials = PartialTransfers()
    assert partials.resume_point(0, KEY) is None
    partials.save(0, KEY, 0, memoryview(PAYLOAD)[: 2 * MIN])
    assert partials.resume_point(1, KEY) == ResumePoint(2 * MIN, PAYLOAD[:16])
    assert partials.resume_point(1, OTHER) is None
    assert partials.assemble(KEY, 2 * MIN, PAYLOAD[2 * MIN :]) == PAYLOAD
    partials.discard(KEY)
    assert partials.resume_point(1, KEY) is None


def test_second_interruption_extends_prefix() -> None:
    partials = PartialTransfers()
    partials.save(0, KEY, 0, PAYLOAD[:MIN])
    partials.save(0, KEY, MIN, PAYLOAD[MIN : 3 * MIN])
    assert partials.resume_point(0, KEY) == ResumePoint(3 * MIN, PAYLOAD[:16])
    partials.save(0, KEY, MIN, PAYLOAD[MIN : 2 * MIN])  # A concurrent transfer received less.
    assert partials.resume_point(0, KEY) == ResumePoint(3 * MIN, PAYLOAD[:16])
    assert partials.assemble(KEY, 3 * MIN, PAYLOAD[3 * MIN :]) == PAYLOAD
    partials.check()


def test_prefix_of_different_payload_replaces_saved_one() -> None:
    partials, newer = PartialTransfers(), PAYLOAD[::-1]
    partials.save(0, KEY, 0, PAYLOAD[: 3 * MIN])
    partials.save(0, KEY, 0, newer[:MIN])
    assert partials.resume_point(0, KEY) == ResumePoint(MIN, newer[:16])
    partials.check()


def test_complete_response_is_returned_unchanged() -> None:
    assert PartialTransfers().assemble(KEY, 0, PAYLOAD) is PAYLOAD


@pytest.mark.parametrize("start", [1, MIN + 1, 2**32 - 1])
def test_mismatched_remainder_is_rejected(start: int) -> None:
    partials = PartialTransfers()
    assert partials.assemble(KEY, start, b"rest") is None
    partials.save(0, KEY, 0, PAYLOAD[:MIN])
    assert (partials.assemble(KEY, start, b"rest") is None) == (start > MIN)
    assert partials.assemble(KEY, MIN, memoryview(PAYLOAD)[:MIN]) is not None
    partials.save(0, KEY, start, PAYLOAD[:MIN])
    partials.check()


def test_assembled_payload_respects_size_limit() -> None:
    partials = PartialTransfers()
    partials.save(0, KEY, 0, PAYLOAD[:MIN])
    assert partials.assemble(KEY, MIN, memoryview(bytes(BLOB_BYTES_MAX - MIN + 1))) is None


def test_short_prefix_is_not_saved() -> None:
    partials = PartialTransfers()
    partials.save(0, KEY, 0, PAYLOAD[: MIN - 1])
    assert len(partials) == 0


def test_oldest_prefix_is_evicted_at_size_limit() -> None:
    partials = PartialTransfers(bytes_max=3 * MIN)
    for at, key in enumerate((b"a" * 64, b"b" * 64, b"c" * 64)):
        partials.save(at, key, 0, PAYLOAD[: MIN + at])
    partials.check()
    assert partials.resume_point(3, b"a" * 64) is None
    assert partials.resume_point(3, b"c" * 64) is not None
    partials.save(4, KEY, 0, PAYLOAD)  # Larger than the whole table.
    assert len(partials) == 2
    assert len(PartialTransfers.for_memory_size(memory_bytes=8 * MIN)._partials) == 0
    assert PartialTransfers.for_memory_size(memory_bytes=8 * MIN)._bytes_max == MIN


def test_unused_prefix_expires() -> None:
    partials = PartialTransfers()
    partials.save(0, KEY, 0, PAYLOAD[:MIN])
    partials.save(1, OTHER, 0, PAYLOAD[:MIN])
    assert partials.resume_point(PARTIAL_TTL_S + 0.5, KEY) is None
    assert partials.resume_point(PARTIAL_TTL_S + 0.5, OTHER) is not None
    assert partials.resume_point(PARTIAL_TTL_S + 2, OTHER) is None
    assert partials.nbytes == 0
