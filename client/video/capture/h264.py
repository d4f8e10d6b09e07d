"""Detects lost H.264 reference frames, which FFmpeg replaces with a copy of an earlier frame without reporting it.

Each slice header has a `frame_num` that increases by one after every reference frame (ITU-T H.264, section 7.4.3).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

_SLICE, _IDR_SLICE, _SEQUENCE_PARAMETERS = 1, 5, 7
_INTRA_SLICE = 2
_START_CODE = b"\0\0\1"
_HEADER_BYTES = {_SLICE: 32, _IDR_SLICE: 32, _SEQUENCE_PARAMETERS: 1024}
_PROFILES_WITH_CHROMA_FORMAT = frozenset({44, 83, 86, 100, 110, 118, 122, 128, 134, 135, 138, 139, 244})


class GapDetector:
    """Follows the frame numbers of one stream. It reports nothing while it cannot parse the stream's headers."""

    def __init__(self, extradata: bytes) -> None:
        """Create a detector from the container's parameter sets, in `avcC` or Annex B format."""
        self._number_bits = 0  # 0 if unknown, or if the stream allows gaps.
        self._expected: set[int] = set()
        self._length_bytes = 0
        if len(extradata) > 8 and extradata[0] == 1:
            self._length_bytes = (extradata[4] & 3) + 1
            self._read_units(islice(_split_by_length(extradata[6:], 2), extradata[5] & 31))
        else:
            self._read_units(_split_at_start_codes(extradata))

    def advance(self, packet: bytes) -> bool:
        """Read the next frame's packet, and return whether a reference frame is missing before it."""
        size = self._length_bytes
        return self._read_units(_split_by_length(packet, size) if size else _split_at_start_codes(packet))

    def _read_units(self, units: Iterator[memoryview]) -> bool:
        with suppress(ValueError):
            for unit in units:
                kind = unit[0] & 31 if unit else 0
                if kind == _SEQUENCE_PARAMETERS:
                    self._number_bits = 0
                    self._number_bits = _parse_number_bits(_BitReader(unit))
                elif kind in (_SLICE, _IDR_SLICE) and self._number_bits:
                    return self._read_slice(_BitReader(unit), is_reference=bool(unit[0] & 0x60))
        return False

    def _read_slice(self, header: _BitReader, *, is_reference: bool) -> bool:
        _first_macroblock, slice_type, _parameter_set = (header.read_golomb() for _ in range(3))
        number, is_intra = header.read(self._number_bits), slice_type % 5 == _INTRA_SLICE
        has_gap = bool(self._expected) and number not in self._expected and not is_intra
        if is_reference:
            # A second field repeats the number, and an intra frame may restart the count.
            self._expected = {number, (number + 1) % 2**self._number_bits} | ({0, 1} if is_intra else set())
        elif has_gap:
            self._expected = {number}
        return has_gap


class _BitReader:
    """Reads the fields at the start of a NAL unit. Raises `ValueError` past the end."""

    def __init__(self, unit: memoryview) -> None:
        data = bytes(unit[1 : _HEADER_BYTES[unit[0] & 31]]).replace(b"\0\0\3", b"\0\0")
        self._value, self._remaining = int.from_bytes(data, "big"), 8 * len(data)

    def read(self, count: int) -> int:
        if count > self._remaining:
            raise ValueError("truncated header")
        self._remaining -= count
        field, self._value = divmod(self._value, 1 << self._remaining)
        return field

    def read_golomb(self) -> int:
        """Read an unsigned Exp-Golomb code."""
        return self.read(2 * (self._remaining - self._value.bit_length()) + 1) - 1


def _parse_number_bits(fields: _BitReader) -> int:
    """Parse the width of `frame_num` from an SPS (section 7.3.2.1.1). Return 0 if gaps cannot indicate a loss."""
    profile = fields.read(24) >> 16
    if fields.read_golomb():  # A stream with several parameter sets may have several widths.
        return 0
    if profile in _PROFILES_WITH_CHROMA_FORMAT:
        is_444 = fields.read_golomb() == 3
        if is_444 and fields.read(1):  # Separate color planes add a field to the slice header.
            return 0
        _luma_depth, _chroma_depth, _bypass = fields.read_golomb(), fields.read_golomb(), fields.read(1)
        for index in range((12 if is_444 else 8) * fields.read(1)):
            if fields.read(1):
                _skip_scaling_list(fields, 16 if index < 6 else 64)
    bits, order_type = fields.read_golomb() + 4, fields.read_golomb()
    if order_type == 0:
        fields.read_golomb()
    elif order_type == 1:
        fields.read(1)
        _non_reference_offset, _field_offset, cycle = (fields.read_golomb() for _ in range(3))
        for _ in range(cycle):
            fields.read_golomb()
    _references_max, allows_gaps = fields.read_golomb(), fields.read(1)
    return 0 if allows_gaps or bits > 16 else bits


def _skip_scaling_list(fields: _BitReader, size: int) -> None:
    scale = 8
    for _ in range(size):
        code = fields.read_golomb()
        if not (scale := (scale + ((code + 1) // 2 if code & 1 else -code // 2)) % 256):
            return


def _split_at_start_codes(data: bytes) -> Iterator[memoryview]:
    """Yield the rest of `data` from the start of each NAL unit."""
    start = 0
    while (found := data.find(_START_CODE, start)) >= 0:
        start = found + len(_START_CODE)
        yield memoryview(data)[start:]


def _split_by_length(data: bytes, length_bytes: int) -> Iterator[memoryview]:
    rest = memoryview(data)
    while len(rest) > length_bytes:
        end = length_bytes + int.from_bytes(rest[:length_bytes], "big")
        yield rest[length_bytes:end]
        rest = rest[end:]
