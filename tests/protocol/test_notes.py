"""Notes round-trip losslessly, and invalid entries are rejected."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest
from edgecache.protocol.errors import CorruptPayload, InvalidValue
from edgecache.protocol.notes import (
    ENTRIES_MAX,
    NOTE_BYTES_MAX,
    NoteArray,
    note_to_dict,
    pack_note,
    to_note_entry,
    unpack_note,
)
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst
from numpy.typing import NDArray

TYPES = st.sampled_from(["b1", "u1", "i1", "u2", "i2", "u4", "i4", "u8", "i8", "f2", "f4", "f8", ">i4", ">f8"]).map(
    np.dtype
)
ARRAYS = npst.arrays(TYPES, npst.array_shapes(min_dims=0, max_dims=5, min_side=0, max_side=4))
NAMES = st.text(st.characters(categories=["L", "N", "P"]), min_size=1, max_size=30).filter("__metadata__".__ne__)


@pytest.mark.slow
@given(st.dictionaries(NAMES, ARRAYS | st.text(max_size=50), max_size=6))
def test_note_round_trips_exactly(note: dict[str, Any]) -> None:
    restored = note_to_dict(unpack_note(pack_note({name: to_note_entry(name, value) for name, value in note.items()})))
    assert list(restored) == list(note)
    for name, value in note.items():
        if isinstance(value, str):
            assert restored[name] == value
        else:
            array = restored[name]
            assert isinstance(array, np.ndarray)
            assert (array.shape, array.dtype) == (value.shape, value.dtype.newbyteorder("="))
            assert array.tobytes() == value.astype(array.dtype).tobytes()


def test_numbers_and_lists_become_arrays() -> None:
    assert to_note_entry("grid_thw", [[1, 20, 32]]) == NoteArray("I64", [1, 3], np.array([1, 20, 32], "<i8").tobytes())
    assert to_note_entry("scale", 0.5) == NoteArray("F64", [], np.array(0.5, "<f8").tobytes())


def test_bfloat16_is_returned_as_float32() -> None:
    bits = np.array([0x3F80, 0xC000], "<u2").tobytes()
    assert note_to_dict({"mask": NoteArray("BF16", [2], bits)})["mask"].tolist() == [1.0, -2.0]  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (np.array([1j]), "complex128"),
        ([None], "object"),
        (b"bytes", "expected text or numbers"),
        ([[1], [1, 2]], "(inhomogeneous|of type object)"),  # numpy rejects it only from 1.24 on.
        (np.ma.masked_equal([1, 2], 1), "masked array"),
    ],
)
def test_error_names_unsupported_entry(value: object, message: str) -> None:
    with pytest.raises(InvalidValue, match=rf"note 'grid': .*{message}"):
        to_note_entry("grid", value)


@pytest.mark.parametrize(
    ("note", "message"),
    [
        ({"big": "x" * NOTE_BYTES_MAX}, rf"at most {NOTE_BYTES_MAX} beside the features \(big\)"),
        ({str(number): "" for number in range(ENTRIES_MAX + 1)}, f"at most {ENTRIES_MAX}"),
        ({"": "x"}, "expected a name"),
        ({"a\nb": "x"}, "printable characters"),
        ({"a": "\ud800"}, "UTF-8"),
    ],
)
def test_a_note_past_its_limits_is_refused(note: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        pack_note(note)


@pytest.mark.parametrize(
    "forged",
    [
        b"\xff", b"\x81\xa1a", msgspec.msgpack.encode([1]), msgspec.msgpack.encode({"a": 1}),
        msgspec.msgpack.encode({"a": ["F32", [2], b"\0" * 4]}), msgspec.msgpack.encode({"a": ["F31", [1], b"\0" * 4]}),
        msgspec.msgpack.encode({"a": ["U8", [2**31, 2**31, 2**31], b""]}),
    ],
)  # fmt: skip
def test_a_forged_note_is_refused(forged: bytes) -> None:
    with pytest.raises(CorruptPayload):
        unpack_note(forged)


def test_a_notes_arrays_are_read_only() -> None:
    array: NDArray[Any] = note_to_dict(unpack_note(pack_note({"a": to_note_entry("a", [1, 2])})))["a"]  # type: ignore[assignment]
    with pytest.raises(ValueError, match="read-only"):
        array[0] = 5
