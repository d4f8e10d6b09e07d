"""The layout of the memory that a node shares with clients on its device.

One memfd holds both. Only the node writes; a program maps it read-only and looks itself (`client/shared.py`), so that a
hit there takes no system call.

    0          head: some u64 words, `LAYOUT_WORD` to `MEANING_WORD`
    64 KiB     one u64 for each chain: the number of its first entry, or 0
    …          entries of 128 bytes, the first of which is never used
    …          the arena

An entry, in u64 words: `seq`, the number of the next entry in its chain, and then what `FIELDS` says. `seq` is even
while the entry holds, odd while it does not, and grows with each change. So a program that finds the same even `seq`
before and after it has read the features knows that they were there all the while: that is all that eviction has to do.

Each program has a page of its own, which it writes and the node reads: how many features it has used, which lately, and
which it still looks at (`pins.py`).
"""

from __future__ import annotations

import struct

from .atomics import WORD_BYTES

ALIGNMENT = 64


def rounded(size: int) -> int:
    """The size of an allocation for `size` bytes."""
    return (size + ALIGNMENT - 1) & -ALIGNMENT


# In a program's page, behind the ring of its uses.
BUDGET_WORD, PINS_WORD, PINS = 1, 520, 256
"""How many bytes the program may pin, which the node writes; the first of its pins; their number."""
_SIZE_BITS = 28
_SIZE_MASK = (1 << _SIZE_BITS) - 1


def pin_of(at: int, size: int) -> int:
    """The pin of a payload of `size` bytes at byte `at` of the shared memory."""
    return at // ALIGNMENT << _SIZE_BITS | rounded(size) // ALIGNMENT


LAYOUT = 0x6563_6D65_6D00_0002
"""Written first in the head; another layout gets another number."""
LAYOUT_WORD, CHAINS_WORD, ENTRIES_AT_WORD, BEAT_WORD, MEANING_WORD = range(5)
CHAINS_AT = 65536  # a multiple of every size that pages have
ENTRY_BYTES = 128
ENTRY_WORDS = ENTRY_BYTES // WORD_BYTES
NEXT_WORD, FIELDS_AT, KEY_AT = 1, 16, 64
FACTS = struct.Struct("<QQIIIBBBxdI4x")
"""Where the payload begins, its bytes; tokens, dim, where in it the body begins; codec, compression, type; fidelity;
bytes of the note."""
FIELDS = struct.Struct(f"{FACTS.format}64s")
"""The same, and the packed key."""
CHAIN_MAX = 32
"""A longer chain takes no more entries, whatever digests users invent. Programs ask for the rest over the socket."""

# A program's page, in u64 words: the number of uses; a ring of the latest: an entry's number and half of its seq; and
# what `pins.py` says.
PAGE_BYTES = 8192
USES_WORD, RING_WORD, RING = 0, 8, 512
assert PINS_WORD >= RING_WORD + RING
assert PINS_WORD + PINS <= PAGE_BYTES // WORD_BYTES
SEQ_BITS = 32
SEQ_MASK = (1 << SEQ_BITS) - 1

_EIGHT = struct.Struct("<8Q")


def chain_of(packed: bytes, chains: int) -> int:
    """The chain of a packed key. All of its bytes count, since users may invent digests."""
    return sum(_EIGHT.unpack(packed)) % 2**64 % chains


def pinned_bytes(pin: int) -> int:
    """Return the size of the allocation that `pin` refers to."""
    return (pin & _SIZE_MASK) * ALIGNMENT
