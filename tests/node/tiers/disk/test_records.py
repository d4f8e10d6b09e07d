"""Tests for the checksummed on-disk record format."""

from __future__ import annotations

import random

import pytest
from edgecache.node.tiers.disk.records import ERASED_HEADER, HEADER_BYTES, pack_header, read_data

from tests.tables import for_each

KEY = bytes(range(64))
DATA = b"features" * 20


def record() -> bytes:
    return pack_header(KEY, 7, memoryview(DATA)) + DATA


def test_record_round_trip() -> None:
    assert bytes(read_data(record(), KEY, 7) or b"") == DATA


@for_each("position", range(HEADER_BYTES + len(DATA)))
def test_any_flipped_bit_is_detected(position: int) -> None:
    damaged = bytearray(record())
    damaged[position] ^= 1 << random.Random(position).randrange(8)
    assert read_data(bytes(damaged), KEY, 7) is None


@pytest.mark.parametrize("length", [0, 1, HEADER_BYTES - 1, HEADER_BYTES, HEADER_BYTES + len(DATA) - 1])
def test_a_truncated_record_is_invalid(length: int) -> None:
    assert read_data(record()[:length], KEY, 7) is None


def test_a_record_of_another_key_or_an_older_one_is_not_returned() -> None:
    assert read_data(record(), bytes(64), 7) is None
    assert read_data(record(), KEY, 8) is None


def test_an_erased_slot_holds_nothing() -> None:
    assert read_data(ERASED_HEADER + DATA, KEY, 7) is None
    assert read_data(ERASED_HEADER, bytes(64), 0) is None
