"""Elias-Fano and list encodings of key hashes."""

from __future__ import annotations

from array import array

import pytest
from edgecache.protocol import key_hashes
from edgecache.protocol.errors import RemoteProtocolError
from hypothesis import given
from hypothesis import strategies as st

VALUES = st.integers(0, 2**32 - 1)


@given(st.sets(VALUES, max_size=300))
def test_set_round_trips(values: set[int]) -> None:
    keys = array("I", sorted(values))
    packed = key_hashes.pack(keys)
    assert len(packed) == key_hashes.packed_bytes(len(keys))
    assert key_hashes.unpack(len(keys), packed) == keys


@pytest.mark.parametrize("values", [[], [0], [2**32 - 1], [0, 2**32 - 1], range(1000), range(2**32 - 1000, 2**32)])
def test_boundary_values_round_trip(values: list[int]) -> None:
    keys = array("I", values)
    assert key_hashes.unpack(len(keys), key_hashes.pack(keys)) == keys


def test_50000_keys_take_less_than_2_bytes_and_a_half_each() -> None:
    assert 18 < 8 * key_hashes.packed_bytes(50_000) / 50_000 < 18.5
    assert key_hashes.packed_bytes(262_144) < 600_000


@given(st.integers(0, 300), st.binary(max_size=700))
def test_garbage_is_rejected_or_decodes_to_valid_set(count: int, data: bytes) -> None:
    try:
        keys = key_hashes.unpack(count, data)
    except RemoteProtocolError:
        return
    assert sorted(set(keys)) == list(keys)
    assert len(keys) == count


@given(st.sets(VALUES, min_size=1, max_size=50), st.data())
def test_corrupt_data_is_rejected_or_decodes_to_valid_set(values: set[int], data: st.DataObject) -> None:
    packed = bytearray(key_hashes.pack(array("I", sorted(values))))
    packed[data.draw(st.integers(0, len(packed) - 1))] ^= data.draw(st.integers(1, 255))
    try:
        keys = key_hashes.unpack(len(values), bytes(packed))
    except RemoteProtocolError:
        return
    assert sorted(set(keys)) == list(keys)


@pytest.mark.parametrize(("count", "size"), [(2**31, 8), (-1, 0), (1, 0), (0, 1), (2**40, 1), (50_000, 114_438)])
def test_size_mismatch_is_rejected_before_allocation(count: int, size: int) -> None:
    with pytest.raises(RemoteProtocolError, match=f"{count} key hashes in {size} bytes"):
        key_hashes.unpack(count, bytes(size))


def test_truncated_list_is_rejected() -> None:
    assert key_hashes.decode_list(key_hashes.encode_list([7, 2**32 - 1])) == [7, 2**32 - 1]
    with pytest.raises(RemoteProtocolError, match="of 5 bytes"):
        key_hashes.decode_list(bytes(5))
