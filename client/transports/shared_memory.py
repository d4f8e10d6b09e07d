"""Reads features in the memory of the node on this device, without asking it.

`node/store/memory/shared.py` says what lies where. A `get` finds the entry, compares the whole key, decodes the
features where they lie, and then looks whether the entry has changed meanwhile. What it does not find, or cannot tell,
the caller asks the node for (`direct.py`). From those answers it learns which encoder a request means; the node counts
in `MEANING_WORD` whenever that may have changed.

Where the part in C was built it does all of that (`protocol/_shared.h`) but for features that few have: compressed
ones, and such with a note.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import socket
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from ...protocol import native
from ...protocol import shared_memory as layout
from ...protocol.atomics import WORD_BYTES, can_be, loading
from ...protocol.codecs import Body, Codec
from ...protocol.features import Features, Source
from ...protocol.given import Decoded, FloatType
from ...protocol.keys import PACKED_KEY_BYTES, FeatureKey
from ...protocol.namespaces import kept_as
from ...protocol.notes import NOTHING, unpacked
from ...protocol.payload import Compression, Payload
from ...protocol.shared_memory import CHAIN_MAX, ENTRY_WORDS, FACTS, FIELDS, FIELDS_AT, NEXT_WORD, RING, RING_WORD
from .buffer_pool import Results, may_share, on_this_loop
from .decoded_features import Read, each_read
from .pins import Pins

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

    from ...protocol.keys import EncoderIdentity
    from ..answers import Wanted

ATTACH_S = 10.0  # nothing waits for that
# A node that has not said for so long that it lives may hang, and not hear of invalidations.
ALIVE_NS = 3_000_000_000
MEANINGS_MAX = 64
TRIES = 3
_FACT_BYTES = FIELDS_AT + FACTS.size


class _Meant:
    """The encoder that requests with a certain name and version mean."""

    __slots__ = ("encoder", "meaning", "shape")

    def __init__(self, encoder: EncoderIdentity, meaning: int) -> None:
        self.encoder = encoder
        self.meaning = meaning
        self.shape = (0, 0)
        """The (tokens, dim) of its last features: the next ones are nearly always the same."""


def _described(
    digests: Sequence[bytes], facts: bytearray, encoder: EncoderIdentity, node: str, array: NDArray[np.float32], at: int
) -> Features:
    """Features that were read together with others; `facts` is what their entries said."""
    _, _, _, _, _, codec, _, kind, fidelity, _ = FACTS.unpack_from(facts, at * _FACT_BYTES + FIELDS_AT)
    values, key = Decoded(array, FloatType(kind)), FeatureKey(digests[at], encoder)
    return Features(values, key, fidelity, Codec(codec).label, Source.MEMORY, node)


class SharedMemory:
    """A node's memory, mapped read-only, for any number of threads."""

    def __init__(
        self,
        memory: int,
        page: int,
        node: str,
        in_a_second: Callable[[Callable[[], None]], object] = lambda call: None,
        connection: socket.socket | None = None,
    ) -> None:
        """Of two descriptors, which stay the caller's; `node` is its name. ValueError for another layout.

        `in_a_second`: as for `Results`; `connection`: to the node, without which `view` copies.
        """
        if not can_be():
            raise ValueError("this program cannot read memory in order")
        self._map = mmap.mmap(memory, 0, prot=mmap.PROT_READ)
        self._load = load = loading(self._map)
        if load(layout.LAYOUT_WORD) != layout.LAYOUT:
            raise ValueError("the node's memory has another layout")
        self._chains = load(layout.CHAINS_WORD)
        self._entries = load(layout.ENTRIES_AT_WORD) // WORD_BYTES
        self._page = mmap.mmap(page, layout.PAGE_BYTES)
        self._page_words = memoryview(self._page).cast("Q")
        self._node = node
        self._results = Results(in_a_second)
        self._pins = Pins(self._page_words, connection)
        self._meant: dict[tuple[str | None, str | None], _Meant] = {}

    @property
    def meaning(self) -> int:
        """Changes whenever a request may mean another encoder than before."""
        return self._load(layout.MEANING_WORD)

    @property
    def is_alive(self) -> bool:
        """Whether the node has said lately that it lives."""
        beat = self._load(layout.BEAT_WORD)
        return 0 <= time.monotonic_ns() - beat <= ALIVE_NS  # below 0: a container with a clock of its own

    def learn(self, ask: Wanted, encoder: EncoderIdentity, meaning: int) -> None:
        """The node has answered `ask` with features of `encoder`; `meaning` is from before the question."""
        if len(self._meant) >= MEANINGS_MAX:
            self._meant.clear()
        self._meant[ask.encoder, ask.version] = _Meant(encoder, meaning)

    def knows(self, ask: Wanted) -> bool:
        """Whether `get` finds what the node has in memory for `ask`, but for few."""
        return self._known(ask) is not None

    def _known(self, ask: Wanted) -> _Meant | None:
        """The encoder that `ask` means, if that is known and the node lives."""
        meant = self._meant.get((ask.encoder, ask.version))
        is_current = meant is not None and meant.meaning == self._load(layout.MEANING_WORD)
        return meant if is_current and self.is_alive else None

    def bytes_of(self, ask: Wanted, *, copy: bool = True) -> int:
        """How many bytes `get`, or else `view`, probably writes to answer `ask`; 0 if that is not known."""
        meant = self._meant.get((ask.encoder, ask.version))
        size = 0 if meant is None else 4 * meant.shape[0] * meant.shape[1]
        return size if copy or not self._pins.has_room(size) else 0

    def get(self, digest: bytes, ask: Wanted) -> Features | None:
        """The features of the image `digest` if they are here, and it is known which encoder `ask` means."""
        if (meant := self._known(ask)) is None:
            return None
        packed = kept_as(digest, ask.namespace) + meant.encoder.digest
        tokens, dim = meant.shape
        if native.is_built and tokens:
            values = self._results.array(tokens, dim)
            least, facts = -1.0 if ask.min_fidelity is None else ask.min_fidelity, bytearray(_FACT_BYTES)
            if native.read_shared(self._map, self._page, packed, least, tokens, dim, values.data, facts):
                values.setflags(write=False)  # This is faster than assigning to `flags.writeable`.
                return Read(values, partial(_described, [digest], facts, meant.encoder, self._node), 0)
        return self._get_any(digest, packed, ask, meant)

    def view(self, digest: bytes, ask: Wanted) -> Features | None:
        """Like `get`, but nothing is decoded yet: the features stay where they lie, or are copied as they are kept."""
        self._pins.ask()
        if (meant := self._known(ask)) is None:
            return None
        packed = kept_as(digest, ask.namespace) + meant.encoder.digest
        for _ in range(TRIES):
            word, seq, fields = self._entry(packed)
            if fields is None:
                return None
            at, size, tokens, dim, body_at, codec, compression, _, fidelity, _, _ = fields
            if ask.min_fidelity is not None and fidelity < ask.min_fidelity:
                return None
            held = self._pins.pinned(self._map, at, size) or self._copied(at, size)
            if self._load(word) == seq:  # nobody has changed it before it was pinned, or copied
                self._used(word, seq)
                meant.shape = tokens, dim
                key, checksum = FeatureKey(digest, meant.encoder), int.from_bytes(held[8:16], "little")
                kept = Payload(
                    held, key, Codec(codec), Compression(compression), tokens, dim, fidelity, checksum, body_at
                )
                return Features(kept, key, fidelity, kept.codec.label, Source.MEMORY, self._node)
        return None

    def view_many(self, digests: Sequence[bytes], options: Wanted) -> dict[bytes, Features]:
        """Return a zero-copy `view` of each hit among `digests`, keyed by digest."""
        return {digest: features for digest in digests if (features := self.view(digest, options)) is not None}

    def _copied(self, at: int, size: int) -> memoryview:
        """Those bytes of the node's memory, which may change meanwhile."""
        copy = self._results.memory(size)
        copy[:] = memoryview(self._map)[at : at + size]
        return copy.toreadonly()

    def get_many(self, digests: Sequence[bytes], ask: Wanted) -> dict[bytes, Features]:
        """Like `get`, by digest."""
        found = self.get_together(digests, ask)
        if len(found) < len(digests):
            for digest in digests:
                if digest not in found and (features := self.get(digest, ask)) is not None:
                    found[digest] = features
        return found

    def get_together(self, digests: Sequence[bytes], ask: Wanted) -> dict[bytes, Features]:
        """Like `get_many`, for small features in one step. It may leave some out, or all."""
        if (meant := self._known(ask)) is None:
            return {}
        (tokens, dim), count = meant.shape, len(digests)
        if not native.is_built or not tokens or not may_share(count, tokens, dim) or ask.min_fidelity is not None:
            return {}
        encoder = meant.encoder.digest
        names = digests if ask.namespace is None else [kept_as(digest, ask.namespace) for digest in digests]
        packed = encoder.join(names) + encoder
        if len(packed) != count * PACKED_KEY_BYTES:
            return {}
        values = self._results.array(count * tokens, dim).reshape(count, tokens, dim)
        facts = bytearray(count * _FACT_BYTES)
        found = native.read_shared(self._map, self._page, packed, -1.0, tokens, dim, values.data, facts)
        values.setflags(write=False)
        described = partial(_described, digests, facts, meant.encoder, self._node)
        if found < count:
            numbers = np.frombuffer(facts, np.uint64)[NEXT_WORD :: _FACT_BYTES // WORD_BYTES]  # 0 where there is none
            return {digests[at]: Read(values[at], described, at) for at in np.flatnonzero(numbers).tolist()}
        return dict(zip(digests, each_read(values, described), strict=True))

    def _get_any(self, digest: bytes, packed: bytes, ask: Wanted, meant: _Meant) -> Features | None:
        """Like `get`, of any shape and form, and without the part in C."""
        for _ in range(TRIES):
            word, seq, fields = self._entry(packed)
            if fields is None:
                return None
            at, size, tokens, dim, body_at, codec, compression, kind, fidelity, note_bytes, _ = fields
            if compression or (ask.min_fidelity is not None and fidelity < ask.min_fidelity):
                return None
            values = self._decoded(at + body_at, codec, tokens, dim)
            note = self._map[at + size - note_bytes : at + size] if note_bytes else b""
            if self._load(word) == seq:  # they were there all the while
                self._used(word, seq)
                meant.shape = tokens, dim
                return Features(
                    Decoded(values, FloatType(kind)), FeatureKey(digest, meant.encoder), fidelity, Codec(codec).label,
                    Source.MEMORY, self._node, note=unpacked(note) if note else NOTHING,
                )  # fmt: skip
        return None

    def _entry(self, packed: bytes) -> tuple[int, int, tuple[Any, ...] | None]:
        """The first word of a key's entry, its seq, and its fields; None for those if there is none."""
        load = self._load
        number = load(layout.CHAINS_AT // WORD_BYTES + layout.chain_of(packed, self._chains))
        for _ in range(CHAIN_MAX):
            if not number:
                break
            word = self._entries + number * ENTRY_WORDS
            seq = load(word)
            fields = FIELDS.unpack_from(self._map, word * WORD_BYTES + FIELDS_AT)
            if fields[-1] == packed and not seq & 1 and load(word) == seq:
                return word, seq, fields
            number = load(word + NEXT_WORD)
        return 0, 0, None

    def _decoded(self, at: int, codec: int, tokens: int, dim: int) -> NDArray[np.float32]:
        """The values whose body begins at byte `at`; they may change meanwhile."""
        values = self._results.array(tokens, dim)
        if native.is_built:
            native.decode(self._map, at, codec, tokens, dim, values.data)
            return values
        body = Body(Codec(codec), memoryview(self._map)[at:], tokens, dim)
        if codec == Codec.INT8:
            np.multiply(body.values, body.scales[:, None], out=values)
        else:
            with np.errstate(all="ignore"):
                values[:] = body.array()
        return values

    def _used(self, word: int, seq: int) -> None:
        """Tell the node. Another thread may do so at the same moment: then one use is lost."""
        page, number = self._page_words, (word - self._entries) // ENTRY_WORDS
        count = page[layout.USES_WORD]
        page[RING_WORD + count % RING] = number << layout.SEQ_BITS | seq & layout.SEQ_MASK
        page[layout.USES_WORD] = count + 1


async def attached(address: str, node: str) -> tuple[SharedMemory, socket.socket] | None:
    """The memory of a node on this device, which hands it out at `address`; None if it does not.

    The memory is kept up as long as the socket is open, and the node ends it when it ends itself.
    """
    loop, program = asyncio.get_running_loop(), socket.socket(socket.AF_UNIX)
    descriptors: list[int] = []
    try:
        program.setblocking(False)
        program.connect(address)
        answered = loop.create_future()

        def tell() -> None:
            if not answered.done():  # a client may be closed at the moment of the answer
                answered.set_result(None)

        loop.add_reader(program, tell)
        try:
            async with asyncio.timeout(ATTACH_S):
                await answered
        finally:
            loop.remove_reader(program)
        _, descriptors, _, _ = socket.recv_fds(program, 1, 2)
        memory, page = descriptors

        return SharedMemory(memory, page, node, on_this_loop(), program), program
    except BaseException as error:
        program.close()
        if isinstance(error, OSError | ValueError):  # a TimeoutError too
            return None
        raise
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
