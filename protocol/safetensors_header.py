"""Parses the header of a safetensors file: its length in 8 bytes, and then JSON that locates each tensor."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, NamedTuple

import msgspec

_LENGTH_BYTES: Final = 8
METADATA_KEY: Final = "__metadata__"

_Size = Annotated[int, msgspec.Meta(ge=0)]


class MalformedHeader(ValueError):
    """The bytes are not a safetensors header. Each caller turns this into an error that names its file."""


class _Entry(msgspec.Struct):
    dtype: str
    shape: tuple[_Size, ...]
    data_offsets: tuple[_Size, _Size]


class TensorLocation(NamedTuple):
    """A tensor's type and shape, and the range of its bytes, counted from the start of the file."""

    dtype: str
    shape: tuple[int, ...]
    start: int
    end: int


class Header(NamedTuple):
    metadata: dict[str, str]
    tensors: dict[str, TensorLocation]


def find_header_bytes(data: bytes) -> int:
    """Return the length of the JSON that a file which starts with `data` claims to have."""
    return int.from_bytes(data[:_LENGTH_BYTES], "little")


def read_header(read: Callable[[int, int], bytes | bytearray | memoryview]) -> Header:
    """Return the header of the file whose bytes `read(offset, size)` returns. It is read from the start, without gaps.

    Raises `MalformedHeader`. The caller must check the tensors' ranges against the size of the file.
    """
    size = find_header_bytes(bytes(read(0, _LENGTH_BYTES)))
    start = _LENGTH_BYTES + size
    try:
        fields = msgspec.json.decode(read(_LENGTH_BYTES, size), type=dict[str, object])
        metadata = msgspec.convert(fields.pop(METADATA_KEY, None), dict[str, str] | None)
        entries = msgspec.convert(fields, dict[str, _Entry])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedHeader(str(error)) from None
    tensors = {}
    for name, entry in entries.items():
        first, end = entry.data_offsets
        tensors[name] = TensorLocation(entry.dtype, entry.shape, start + first, start + end)
    return Header(metadata or {}, tensors)


def parse_header(data: bytes | memoryview) -> Header:
    """Do what `read_header` does for a file that is in memory."""
    return read_header(lambda offset, size: data[offset : offset + size])
