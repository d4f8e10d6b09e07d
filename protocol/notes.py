"""Notes: metadata of small named arrays and strings, stored losslessly with the features.

A vision-language model's features are of little use without their token grid, crop sizes or padding mask. These are
small and must not be rounded.

A payload stores its note as a MessagePack map from each name to a string, or to an array's type, shape and
little-endian bytes. Type names follow safetensors, the file format in which notes are uploaded and downloaded.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Any, Final, TypeAlias

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from .errors import CorruptPayload, InvalidValue
from .input_tensor import from_bfloat16
from .safetensors_header import METADATA_KEY

NOTE_BYTES_MAX: Final = 1024 * 1024
ENTRIES_MAX: Final = 64
NAME_CHARS_MAX: Final = 200
AXES_MAX: Final = 8

# numpy has no BF16. Files carry its bits unchanged, and users receive the equivalent float32 values.
TYPES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "BOOL": "|b1", "U8": "|u1", "I8": "|i1", "U16": "<u2", "I16": "<i2", "U32": "<u4", "I32": "<i4",
        "U64": "<u8", "I64": "<i8", "F16": "<f2", "F32": "<f4", "F64": "<f8", "BF16": "<u2",
    }
)  # fmt: skip
_NAMES = {np.dtype(numpy): name for name, numpy in TYPES.items() if name != "BF16"}


class NoteArray(msgspec.Struct, frozen=True, array_like=True):
    """An array in a note."""

    type: str
    shape: Annotated[list[Annotated[int, Meta(ge=0, lt=2**32)]], Meta(max_length=AXES_MAX)]
    data: bytes

    def array(self) -> NDArray[Any]:
        """Return the values as a read-only numpy array."""
        bits = np.frombuffer(self.data, TYPES[self.type]).reshape(self.shape)
        if self.type != "BF16":
            return bits
        wide = np.asarray(from_bfloat16(bits))  # Arithmetic turns a 0-d array into a scalar.
        wide.flags.writeable = False
        return wide


Entry: TypeAlias = str | NoteArray
Note: TypeAlias = Mapping[str, Entry]

EMPTY_NOTE: Final[Note] = MappingProxyType({})

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(dict[str, str | NoteArray])


def to_note_entry(name: str, value: object) -> Entry:
    """Convert a string or numeric array-like to a note entry.

    Raises `InvalidValue`, citing `name`, for other values.
    """
    if isinstance(value, str):
        return str(value)  # Also converts `np.str_`.
    if isinstance(value, NoteArray):
        return value
    if isinstance(value, np.ma.MaskedArray) and np.ma.is_masked(value):
        raise InvalidValue(f"note {name[:80]!a}: a masked array is not supported; store its values and mask separately")
    try:
        array = np.asarray(value)
    except (TypeError, ValueError) as error:
        raise InvalidValue(f"note {name[:80]!a}: {error}") from None
    dtype = array.dtype.newbyteorder("<")
    if dtype not in _NAMES:
        raise InvalidValue(f"note {name[:80]!a}: of type {array.dtype}, expected text or numbers ({', '.join(TYPES)})")
    return NoteArray(_NAMES[dtype], list(array.shape), array.astype(dtype, copy=False).tobytes())


def pack_note(note: Note) -> bytes:
    """Serialize `note`. An empty note yields no bytes. Raises `InvalidValue` if it exceeds a limit."""
    if not note:
        return b""
    if len(note) > ENTRIES_MAX:
        raise InvalidValue(f"a note of {len(note)} entries: at most {ENTRIES_MAX}")
    for name, value in note.items():
        if name == METADATA_KEY:
            raise InvalidValue(f"note {name!a}: this name is reserved by safetensors; choose another")
        if isinstance(value, NoteArray) and len(value.shape) > AXES_MAX:
            raise InvalidValue(f"note {name[:80]!a}: an array of {len(value.shape)} axes, at most {AXES_MAX}")
        if not 1 <= len(name) <= NAME_CHARS_MAX or not name.isprintable():
            raise InvalidValue(f"note {name[:80]!a}: expected a name of 1 to {NAME_CHARS_MAX} printable characters")
    try:
        data = _encoder.encode(dict(note))
    except UnicodeEncodeError:  # half of a surrogate pair
        raise InvalidValue("note text cannot be encoded as UTF-8") from None
    if len(data) > NOTE_BYTES_MAX:
        raise InvalidValue(
            f"a note of {len(data)} bytes: at most {NOTE_BYTES_MAX} beside the features ({', '.join(note)[:200]})"
        )
    return data


def unpack_note(data: bytes | memoryview) -> dict[str, Entry]:
    """Parse a serialized note. Raises `CorruptPayload` if it is malformed."""
    if not len(data):
        return {}
    try:
        note: dict[str, Entry] = _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptPayload(f"note of {len(data)} bytes cannot be decoded: {error}") from None
    for name, value in note.items():
        if isinstance(value, str):
            continue
        size = math.prod(value.shape) * np.dtype(TYPES[value.type]).itemsize if value.type in TYPES else -1
        if size != len(value.data):
            raise CorruptPayload(f"note {name[:80]!a}: {len(value.data)} bytes of {value.type[:20]!a} {value.shape}")
    return note


def note_to_dict(note: Note) -> dict[str, str | NDArray[Any]]:
    """Convert `note` to the dict of strings and numpy arrays that users receive."""
    return {name: value if isinstance(value, str) else value.array() for name, value in note.items()}
