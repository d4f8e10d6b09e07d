"""The layout of the memory that a node shares with clients on its device.

One memfd contains a chained hash table and the payloads. Only the node writes to it. Clients map it read-only and do
their own lookups, so a hit needs no system call.

    0          header: u64 words `LAYOUT_WORD` to `GENERATION_WORD`
    64 KiB     one u64 per hash chain: the index of its first entry, or 0
    …          entries of 128 bytes, the first of which is never used
    …          the arena

An entry consists of a u64 `seq`, the u64 index of the next entry in its chain, and `FIELDS`. `seq` is a seqlock: it is
even while the entry is valid, odd otherwise, and increases with each change. A client that sees the same even value
before and after a read knows that the read was consistent, so eviction only has to increment it.

Each client also has its own page, which it writes and the node reads. The page contains an access count, a ring buffer
of recent accesses, and the payloads that the client has pinned.
"""

from __future__ import annotations

import struct

from .atomics import WORD_BYTES

ALIGNMENT = 64


def align_size(size: int) -> int:
    """Round `size` up to a multiple of `ALIGNMENT`."""
    return (size + ALIGNMENT - 1) & -ALIGNMENT


# Pins follow the access ring in a client's page.
BUDGET_WORD, PINS_WORD, PINS = 1, 520, 256
"""The word with the client's pin budget in bytes (set by the node), the first pin word, and the number of pins."""
_SIZE_BITS = 28
_SIZE_MASK = (1 << _SIZE_BITS) - 1


def pack_pin(offset: int, size: int) -> int:
    """Pack a payload's shared-memory `offset` and `size` into one pin word."""
    return offset // ALIGNMENT << _SIZE_BITS | align_size(size) // ALIGNMENT


LAYOUT = 0x6563_6D65_6D00_0002
"""The first word of the header. Change it whenever the layout changes."""
LAYOUT_WORD, CHAINS_WORD, ENTRIES_AT_WORD, HEARTBEAT_WORD, GENERATION_WORD = range(5)
CHAINS_AT = 65536  # A multiple of every page size.
ENTRY_BYTES = 128
ENTRY_WORDS = ENTRY_BYTES // WORD_BYTES
NEXT_WORD, FIELDS_AT, KEY_AT = 1, 16, 64
ENTRY_METADATA = struct.Struct("<QQIIIBBBxdI4x")
"""Payload offset and size, tokens, dim, body offset, codec, compression, dtype, fidelity and note size."""
TYPE_AT = FIELDS_AT + struct.calcsize("<QQIIIBB")
"""The offset of the dtype within an entry."""
FIELDS = struct.Struct(f"{ENTRY_METADATA.format}64s")
"""The entry metadata followed by the packed key."""
CHAIN_MAX = 32
"""The maximum chain length, even for adversarial digests. Clients fetch any further entries over the socket."""

# A client's page, in u64 words: the access count, a ring of recent accesses (the entry index and half of its seq), and
# the pins.
PAGE_BYTES = 8192
ACCESS_COUNT_WORD, RING_WORD, RING = 0, 8, 512
assert PINS_WORD >= RING_WORD + RING
assert PINS_WORD + PINS <= PAGE_BYTES // WORD_BYTES
SEQ_BITS = 32
SEQ_MASK = (1 << SEQ_BITS) - 1

_KEY_WORDS = struct.Struct("<8Q")


def chain_index(packed: bytes, chains: int) -> int:
    """Return the hash chain index of a packed key. Every byte contributes, because users can choose digests."""
    return sum(_KEY_WORDS.unpack(packed)) % 2**64 % chains


def pinned_bytes(pin: int) -> int:
    """Return the size of the allocation that `pin` refers to."""
    return (pin & _SIZE_MASK) * ALIGNMENT
