"""Type stubs for the optional C extension (`_native.c`). Import its functions from `native.py`."""

from typing import Any, TypeAlias

from numpy.typing import NDArray
from typing_extensions import Buffer as _Buffer

Buffer: TypeAlias = _Buffer | NDArray[Any]  # numpy calls an array a buffer only from Python 3.12 on

def load_acquire(buffer: Buffer, offset: int, /) -> int:
    """Load the unsigned 64-bit integer at `offset` with acquire ordering.

    Raises `ValueError` if the address is not 8-byte aligned or is outside the buffer.
    """

def store_release(buffer: Buffer, offset: int, value: int, /) -> None:
    """Store an unsigned 64-bit integer at `offset` with release ordering. Pairs with `load_acquire`."""

def fence() -> None:
    """Issue a full memory barrier for both the compiler and the CPU."""

def has_shared(memory: Buffer, key: Buffer, /) -> bool:
    """Return whether a node's shared `memory` has an entry for the packed `key`, without recording an access."""

def read_shared(
    memory: Buffer,
    page: Buffer,
    keys: Buffer,
    min_fidelity: float,
    tokens: int,
    dim: int,
    out: Buffer,
    facts: Buffer,
    /,
) -> int:
    """Decode the features of the packed `keys` from a node's shared `memory` and return the number of hits.

    `out` is float32 (keys, tokens, dim). Entries that have another shape, are compressed, have a note or fall below
    `min_fidelity` are skipped. `facts` receives 64 bytes per key: the sequence number, the entry index (0 for a miss)
    and `shared_memory.ENTRY_METADATA`. Accesses are recorded in the client's `page`.
    """

def read_payloads(payloads: Buffer, digests: Buffer, like: Buffer, min_fidelity: float, out: Buffer, /) -> int:
    """Validate concatenated payloads, decode them into `out` and return the number decoded.

    `out` is float32 (digests, tokens, dim). `like` is the header of an uncompressed payload without a note that
    `payload.parse` has accepted. Payloads may differ from it only in checksum, digest, fidelity and body. Decoding
    stops at the first one that is corrupt, does not match its digest, is below `min_fidelity` or needs a full parse.
    """

def decode(
    buffer: Buffer, at: int, codec: int, tokens: int, dim: int, out: Buffer, first: int = 0, step: int = 1, /
) -> None:
    """Decode the uncompressed body at offset `at` of `buffer` into `out`, float32 (tokens, dim).

    `codec` is a `codecs.Codec`. With `first` and `step`, decode every `step`th token from `first` until `out` is full.
    The values are not validated. The GIL is released for more than 262,144 values.

    Raises `ValueError` if `out` is not contiguous or has the wrong size, or if the body extends past the buffer.
    """

def measure(
    values: Buffer, type: int, tokens: int, dim: int, together: int,
    centre: Buffer, deviation: Buffer, weights: Buffer, lengths: Buffer, /,
) -> bool:  # fmt: skip
    """Compute `fidelity.ChannelStats` in chunks of `together` tokens. Return False if float32 is too imprecise.

    `values` is (tokens, dim), and `type` is its `FloatType`. The outputs are `centre`, `deviation` and `weights`,
    each float32 (dim,), and `lengths`, float64 (tokens,).
    """

def encode(
    values: Buffer, type: int, tokens: int, dim: int, codec: int,
    body: Buffer, weights: Buffer, lengths: Buffer, share_max: float, /,
) -> float:  # fmt: skip
    """Encode `values` into `body` with `codec` and return the worst token's relative squared error.

    The error uses the `weights` and `lengths` from `measure`. It is 0.0 only for a bit-exact result, infinity if a
    value overflowed, and -1.0 if an input was not finite. Encoding stops at the first token above `share_max`.
    For CHANNELS, `body` must already contain the centers and deviations.
    """

def read_cached(extents: Buffer, /) -> list[bytes | None]:
    """Read each (descriptor, offset, size) of the int64 `extents`, until a read would block or fails.

    The result has None for that extent, for all later ones and for those that are empty or invalid.
    """

def scan_codes(codes: Buffer, tables: Buffer, totals: Buffer, /) -> None:
    """Double the float32 `totals` (groups, 32), and add the `tables` entries that each row's code selects.

    `codes` is uint8 (groups, 96, 32). `tables` is uint8 (96, 2, 16), for the low and high half of each byte, with
    entries below 128.
    """

def quantize_embedding(values: Buffer, type: int, tokens: int, dim: int, body: Buffer, /) -> float:
    """Encode a single token as INT8 and return its error as `encode` does, or infinity if the values are extreme."""

def is_body_valid(body: Buffer, codec: int, tokens: int, dim: int, /) -> bool:
    """Return True if an uncompressed body is valid. After False, `codecs.Body.find_error` decides."""

def pack_arrow_bmp(array: object, start: int, end: int, width: int, /) -> bytes:
    """Do what `pack_bmp` does for the rows `[start:end]` of a Pillow RGB image's Arrow array capsule."""

def scan_slots(
    descriptor: int, offset: int, slot_bytes: int, count: int, prefixes: Buffer, is_intact: Buffer, /
) -> bool:
    """Read the prefixes of consecutive disk slots and verify their header checksums. Return False if a read fails."""

def convert(values: Buffer, type: int, out: Buffer, out_type: int, /) -> None:
    """Convert `values` from one `FloatType` to another, rounding to nearest, and write the result to `out`."""

def pack_bmp(pixels: Buffer, height: int, width: int, /) -> bytes:
    """Return contiguous RGB `pixels` as bottom-up BGR rows, each padded to a multiple of four bytes."""
