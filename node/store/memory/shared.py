"""Memory that this node shares with programs on its device: the arena, and an index that says what lies where.

See `protocol/shared_memory.py` for the layout.
"""

from __future__ import annotations

import mmap
import os
import sys
import time
from array import array
from typing import TYPE_CHECKING

from ....protocol import atomics as ordered
from ....protocol.atomics import WORD_BYTES
from ....protocol.shared_memory import (
    BEAT_WORD,
    CHAIN_MAX,
    CHAINS_AT,
    CHAINS_WORD,
    ENTRIES_AT_WORD,
    ENTRY_BYTES,
    ENTRY_WORDS,
    FIELDS,
    FIELDS_AT,
    KEY_AT,
    LAYOUT,
    LAYOUT_WORD,
    MEANING_WORD,
    NEXT_WORD,
    SEQ_BITS,
    SEQ_MASK,
    chain_of,
)
from .addresses import is_charged, shared_mapping
from .pins import Pins

if TYPE_CHECKING:
    from ....protocol.payload import Payload
# When all features have 151 KB, one chain in 37 has an entry. The smallest ones, of 2 KB with their bookkeeping, make
# chains of two. All chains take 0.2 % of the capacity.
_CHAIN_PER_BYTES = 4096
_ENTRIES_PER_CHAIN = 4
_MAY_BE = sys.platform == "linux" and hasattr(os, "memfd_create") and sys.maxsize > 2**32  # 32 bits lack addresses


class SharedMemory:
    """The memfd, and the node's side of the index."""

    def __init__(self, capacity_bytes: int, page_bytes: int = mmap.PAGESIZE) -> None:
        """For an arena of `capacity_bytes`. OSError where the system has no such memory."""
        if not _MAY_BE or not ordered.can_be() or is_charged():
            raise OSError("this system has no memory that can be shared")
        chains = max(1023, capacity_bytes // _CHAIN_PER_BYTES) | 1
        entries_at = _in_pages(CHAINS_AT + WORD_BYTES * chains)
        self._entries_max = _ENTRIES_PER_CHAIN * chains
        self.arena_at = _in_pages(entries_at + ENTRY_BYTES * self._entries_max)
        self._descriptor = os.memfd_create("edgecache", os.MFD_CLOEXEC)
        self.arena = shared_mapping(self._descriptor, self.arena_at, capacity_bytes, page_bytes)
        os.fchmod(self._descriptor, 0o400)  # a program that may read it cannot open it again to write
        self.readable = os.open(f"/proc/self/fd/{self._descriptor}", os.O_RDONLY | os.O_CLOEXEC)
        """The descriptor for programs."""
        self._map = mmap.mmap(self._descriptor, self.arena_at)
        self._load, self._store = ordered.loading(self._map), ordered.storing(self._map)
        self._chains = chains
        self._entries_at = entries_at
        self._free = array("Q")  # numbers of entries that were used before
        self._unused = 1  # the first number that never was
        self.pins = Pins(capacity_bytes)
        self._store(CHAINS_WORD, chains)
        self._store(ENTRIES_AT_WORD, entries_at)
        self.beat()
        self.meaning_changed()
        self._store(LAYOUT_WORD, LAYOUT)

    def __del__(self) -> None:
        for name in ("_descriptor", "readable"):
            if (descriptor := self.__dict__.pop(name, None)) is not None:
                os.close(descriptor)

    @property
    def index_bytes_max(self) -> int:
        """Bytes of memory that all but the arena may take."""
        return self._entries_at + _in_pages((self._unused + 1) * ENTRY_BYTES)

    @property
    def size(self) -> int:
        """Bytes of memory that all of it takes, as the system counts them."""
        return 512 * os.fstat(self._descriptor).st_blocks

    # -- what programs hear -------------------------------------------------------------------------------------

    def beat(self) -> None:
        """Tell programs that this node is alive."""
        self._store(BEAT_WORD, time.monotonic_ns())

    def meaning_changed(self) -> None:
        """Tell programs that a request may mean another encoder from now on."""
        self._store(MEANING_WORD, self._load(MEANING_WORD) + 1)

    # -- the index ----------------------------------------------------------------------------------------------

    def add(self, payload: Payload, start: int) -> None:
        """`payload` lies at `start` of the arena from now on."""
        packed = payload.key.packed
        link, number = self._find(packed)
        if is_new := not number:
            number = self._take() if link else 0
        if not number:
            return
        word = self._word_of(number)
        seq = self._load(word) | 1
        self._store(word, seq)
        FIELDS.pack_into(
            self._map, word * WORD_BYTES + FIELDS_AT,
            self.arena_at + start, payload.nbytes, payload.tokens, payload.dim, payload.body_at,
            payload.codec, payload.compression, payload.type, payload.fidelity, payload.note_bytes, packed,
        )  # fmt: skip
        self._store(word, seq + 1)
        if is_new:
            self._store(word + NEXT_WORD, 0)
            self._store(link, number)

    def remove(self, packed: bytes) -> None:
        """The features of that packed key go; call it before anything else is written where they lie."""
        link, number = self._find(packed)
        if number:
            word = self._word_of(number)
            self._store(word, self._load(word) | 1)
            self._store(link, self._load(word + NEXT_WORD))  # a program that stands on the entry still gets on
            self._free.append(number)

    def key_of(self, use: int) -> bytes | None:
        """The packed key in a program's ring; None if other features have its entry now."""
        number = use >> SEQ_BITS
        if not 0 < number < self._unused:
            return None
        word = self._word_of(number)
        if self._load(word) & SEQ_MASK != use & SEQ_MASK:
            return None
        return self._map[word * WORD_BYTES + KEY_AT : (word + ENTRY_WORDS) * WORD_BYTES]

    def _find(self, packed: bytes) -> tuple[int, int]:
        """The number of the key's entry, after the word that leads to it.

        Without an entry, 0 after the word that ends the chain; that is 0, too, when the chain is full.
        """
        link = CHAINS_AT // WORD_BYTES + chain_of(packed, self._chains)
        for _ in range(CHAIN_MAX):
            if not (number := self._load(link)):
                return link, 0
            word = self._word_of(number)
            if self._map[word * WORD_BYTES + KEY_AT : (word + ENTRY_WORDS) * WORD_BYTES] == packed:
                return link, number
            link = word + NEXT_WORD
        return 0, 0

    def _take(self) -> int:
        """The number of a free entry; 0 if there is none."""
        if self._free:
            return self._free.pop()
        if self._unused == self._entries_max:
            return 0
        self._unused += 1
        return self._unused - 1

    def _word_of(self, number: int) -> int:
        return self._entries_at // WORD_BYTES + number * ENTRY_WORDS

    def check(self, starts: dict[bytes, int]) -> None:
        """Assert that the index has exactly these packed keys, each with its start in the arena."""
        found = {}
        for chain in range(self._chains):
            number = self._load(CHAINS_AT // WORD_BYTES + chain)
            while number:
                word = self._word_of(number)
                assert not self._load(word) & 1
                at, *_, packed = FIELDS.unpack_from(self._map, word * WORD_BYTES + FIELDS_AT)
                assert chain_of(packed, self._chains) == chain
                found[packed] = at - self.arena_at
                number = self._load(word + NEXT_WORD)
        assert found == starts
        assert len(found) + len(self._free) == self._unused - 1


def _in_pages(size: int) -> int:
    """`size` in whole pages, of any size that pages have."""
    return -(-size // CHAINS_AT) * CHAINS_AT
