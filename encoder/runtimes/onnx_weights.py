"""Finds the files in which an ONNX model keeps its weights.

A node does not have the onnx package, so this module walks the few Protobuf messages that can contain a tensor.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path, PurePath
from typing import BinaryIO

from xxhash import xxh3_128_digest

from ...protocol.errors import EncoderUnavailable, InvalidValue
from ..file_access import open_model_file

# A model may have a file for each tensor, and each mapping takes a descriptor, of which macOS allows 256 by default.
MAPPED_BYTES_MIN = 64 * 1024
MAPPED_FILES_MAX = 200

Content = bytes | mmap.mmap

# For each message of onnx.proto, the numbers and types of the fields that lead to tensors.
_CHILDREN = {
    "model": {7: "graph", 25: "function"},
    "function": {7: "node", 11: "attribute"},
    "graph": {1: "node", 5: "tensor", 15: "sparse tensor"},
    "node": {5: "attribute"},
    "attribute": {5: "tensor", 6: "graph", 10: "tensor", 11: "graph", 22: "sparse tensor", 23: "sparse tensor"},
    "sparse tensor": {1: "tensor", 2: "tensor"},
}
_EXTERNAL_DATA, _DATA_LOCATION = 13, 14  # Fields of a tensor.
_EXTERNAL = b"\x01"
_KEY, _VALUE = 1, 2  # Fields of an entry of the external data.
_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}  # By wire type.
_VARINT_BYTES_MAX = 10


def list_weight_names(file: BinaryIO) -> list[str]:
    """Return the sorted names of the files in which the model in `file` keeps weights."""
    try:
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as model:
            return sorted(set(_find_locations(model, slice(0, len(model)), "model")))
    except (ValueError, LookupError, RecursionError):  # The runtime explains what is wrong with the file.
        return []


@contextmanager
def open_weight_files(path: Path, file: BinaryIO) -> Iterator[dict[str, Content]]:
    """Yield the content of each file that the model names, sorted by name. `file` is `path`, opened.

    Large files are mapped until the block ends, because the kernel can reclaim those pages, unlike a copy's.

    Raises:
        InvalidValue: If a file is unreadable or outside the model's directory.
        EncoderUnavailable: If a file has changed during the block, so that the node loads the model again.
    """
    contents: dict[str, Content] = {}
    mapped_count = 0
    with ExitStack() as stack:
        for name in list_weight_names(file):
            try:
                location = _locate(path, name)
                with open_model_file(location) as weights:
                    content: Content
                    if os.fstat(weights.fileno()).st_size < MAPPED_BYTES_MIN or mapped_count == MAPPED_FILES_MAX:
                        content = weights.read()
                    else:
                        content = stack.enter_context(mmap.mmap(weights.fileno(), 0, access=mmap.ACCESS_READ))
                        mapped_count += 1
            except (OSError, ValueError, RuntimeError) as error:
                raise InvalidValue(f"{path.name} keeps weights in {name!a}, which cannot be used: {error}") from error
            contents[name] = content
            # This also runs after a failure, so that the node does not give up on a file that `cp` is still writing.
            stack.callback(_check_unchanged, location, content, xxh3_128_digest(content))
        yield contents


def _check_unchanged(path: Path, content: Content, checksum: bytes) -> None:
    # Compare the size first, because reading beyond the end of a mapped file kills the process.
    if not path.exists() or path.stat().st_size != len(content) or xxh3_128_digest(content) != checksum:
        raise EncoderUnavailable(f"{path.name!a} changed while the model was loading")


def _locate(model: Path, name: str) -> Path:
    """Resolve a weights file. A downloaded model must not turn the device's other files into features."""
    directory = model.parent.resolve()
    roots = [directory, model.resolve().parent]
    for parent in directory.parents:
        if parent.name == "snapshots" and parent.parent.name.startswith("models--"):
            roots.append(parent.parent.parent)  # The Hub's cache links each file to a blob.
    target = (directory / name).resolve()
    if PurePath(name).is_absolute() or ".." in PurePath(name).parts or not any(map(target.is_relative_to, roots)):
        raise InvalidValue(f"it is outside {directory}. Save the model with its weights beside it.")
    if not target.is_file():
        raise InvalidValue(f"there is no such file. Copy it to {directory} too.")
    return target


def _find_locations(model: mmap.mmap, span: slice, kind: str) -> Iterator[str]:
    if kind == "tensor":
        yield from _find_tensor_locations(model, span)
        return
    for number, value in _read_fields(model, span):
        if number in _CHILDREN[kind]:
            yield from _find_locations(model, value, _CHILDREN[kind][number])


def _find_tensor_locations(model: mmap.mmap, span: slice) -> list[str]:
    locations = []
    is_external = False
    for number, value in _read_fields(model, span):
        if number == _DATA_LOCATION:
            is_external = model[value] == _EXTERNAL
        elif number == _EXTERNAL_DATA:
            entry = dict(_read_fields(model, value))
            if model[entry[_KEY]] == b"location":
                locations.append(model[entry[_VALUE]].decode())
    return locations if is_external else []


def _read_fields(model: mmap.mmap, span: slice) -> Iterator[tuple[int, slice]]:
    """Yield the number of each field of the message at `span`, and the span of its value."""
    end = span.start
    while end < span.stop:
        tag, start = _read_varint(model, end)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            _, end = _read_varint(model, start)
        elif wire_type == _LENGTH_DELIMITED:
            length, start = _read_varint(model, start)
            end = start + length
        else:
            end = start + _FIXED_BYTES[wire_type]
        if not number or end > span.stop:
            raise ValueError("invalid field")
        yield number, slice(start, end)


def _read_varint(model: mmap.mmap, start: int) -> tuple[int, int]:
    """Return the integer at `start` and the position after it."""
    value = 0
    for index in range(_VARINT_BYTES_MAX):
        byte = model[start + index]
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, start + index + 1
    raise ValueError("invalid integer")
