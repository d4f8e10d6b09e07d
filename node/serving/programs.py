"""Answers programs on this LAN from this node's memory, in one round trip.

For everything else, programs use HTTP: for features that lie elsewhere, for images to encode, and when the node must
first ask others which encoder a request means.
"""

from __future__ import annotations

from itertools import compress
from typing import TYPE_CHECKING

from ...common.network.peer_protocol import PeerProtocol
from ...protocol import messages
from ...protocol.connection import Asked, Opened
from ...protocol.errors import EdgeCacheError, RemoteProtocolError
from ...protocol.frames import CHUNK_BYTES, HEADER, HEADER_BYTES, PLAIN, SHORT_BYTES_MAX
from ...protocol.keys import DIGEST_BYTES
from ...protocol.readers import readable, reads_all
from ..lookup.memory_reader import LOCAL_STREAM, MemoryReader
from .answer import Answer, batch

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ...protocol.connection import Event
    from ...protocol.frames import Buffer
    from ...protocol.messages import Hello
    from ..access_log import AccessLog
    from ..lookup.lookup import Lookup
    from ..validity.versions import Versions

PROGRAMS_MAX = 256  # connections of programs, so that some stay free for peers
_MISSING = Answer(messages.Missing())
_FOUND = messages.Found()
_FOUND_HEAD = messages.encode(_FOUND)
STREAM_AT, STREAM_END = 8, 12  # in a frame
DIGEST_AT = HEADER_BYTES + 3  # in that of a Look: the first of its fields
DIGEST_END = DIGEST_AT + DIGEST_BYTES


class Programs:
    """Finds features in memory for programs, and keeps their connections.

    Programs ask for the rest over HTTP: the access log hears of those requests there.

    Any user of this device may connect to its socket, so it accepts no other requests.
    """

    def __init__(
        self, lookup: Lookup, versions: Versions, hello: Callable[[], Hello], access_log: AccessLog | None = None
    ) -> None:
        # A parsed request is the encoder digest and the minimum fidelity.
        self._memory: MemoryReader[tuple[bytes, float]] = lookup.memory_reader(access_log)
        self._versions = versions
        self._hello = hello
        self._protocols: dict[PeerProtocol, None] = {}  # the oldest first

    def answer(self, program: Hello, host: str, request: messages.Look | messages.LookMany) -> Answer:
        """The requested payloads that memory has. All requests of programs on `host` count as one stream."""
        encoder = self._encoder(request.encoder, request.version)
        if isinstance(request, messages.LookMany):
            return self._batch(program, request.digests, encoder)
        if encoder is None:
            return _MISSING
        self._learn(request, encoder)
        key = request.digest + encoder
        held = self._memory.peek(key)
        if held is None or held.fidelity < request.min_fidelity:
            return _MISSING
        self._memory.record_hits((key,), host)
        here = readable(held, program)
        return _MISSING if here is None else Answer(_FOUND, (here.sendable,), here.nbytes)

    def at_once(self, protocol: PeerProtocol, asked: bytes) -> Sequence[Buffer]:
        """The frame that answers `asked`, if that is one Look like an earlier one, for features that memory has."""
        known, program = self._memory.get_parsed(_without_digest(asked)), protocol.connection.peer
        stream = int.from_bytes(asked[STREAM_AT:STREAM_END], "little")
        if known is None or not stream or program is None or not reads_all(program):
            return ()
        encoder, min_fidelity = known
        key = asked[DIGEST_AT:DIGEST_END] + encoder
        held = self._memory.peek(key)
        if held is None or held.fidelity < min_fidelity or (size := len(held.held)) > CHUNK_BYTES:
            return ()
        self._memory.record_hits((key,), protocol.remote_host if protocol.remote[1] else LOCAL_STREAM)
        head = HEADER.pack(len(_FOUND_HEAD) + size, _FOUND.kind, PLAIN, len(_FOUND_HEAD), stream, size) + _FOUND_HEAD
        return (b"".join((head, held.sendable)),) if size <= SHORT_BYTES_MAX else (head, memoryview(held.sendable))

    def _learn(self, request: messages.Look, encoder: bytes) -> None:
        """Know from now on what the frames of such requests mean."""
        head = messages.encode(request)
        frame = HEADER.pack(len(head), request.kind, PLAIN, len(head), 0, 0) + head
        self._memory.cache_parsed(_without_digest(frame), (encoder, request.min_fidelity))

    def _encoder(self, name: str, version: str) -> bytes | None:
        """The digest of the encoder that a program means; None if finding that out would take other nodes."""
        if not name and self._versions.registry.own is None:
            return None
        try:
            return self._versions.resolver.resolve(name or None, version or None).digest
        except EdgeCacheError:
            return None

    def _batch(self, program: Hello, digests: Sequence[bytes], encoder: bytes | None) -> Answer:
        if len(digests) > messages.KEYS_MAX:
            raise RemoteProtocolError(f"{len(digests)} digests at once, at most {messages.KEYS_MAX}")
        if encoder is None:
            return batch(program, [None] * len(digests))
        keys = [digest + encoder for digest in digests]
        held = self._memory.peek_many(keys)
        self._memory.record_hits(keys if all(held) else list(compress(keys, held)))
        return batch(program, held)

    # -- programs on this device ----------------------------------------------------------------------------------

    def protocol(self) -> PeerProtocol:
        """The protocol for a new connection from this device."""
        return PeerProtocol(
            self._hello(),
            is_dialer=False,
            on_event=self._on_event,
            on_lost=self._on_lost,
            on_made=self.connected,
            at_once=self.at_once,
        )

    def close(self) -> None:
        """Close all connections."""
        for protocol in tuple(self._protocols):
            protocol.close()

    def connected(self, protocol: PeerProtocol) -> None:
        """Keep a new program's connection; beyond `PROGRAMS_MAX`, close the oldest, whose program can dial again."""
        self._protocols[protocol] = None
        if len(self._protocols) > PROGRAMS_MAX:
            next(iter(self._protocols)).close()

    def _on_event(self, protocol: PeerProtocol, event: Event) -> None:
        if isinstance(event, Opened):
            return
        assert isinstance(event, Asked)
        if event.request.kind not in messages.TO_PROGRAMS:
            raise RemoteProtocolError(f"{type(event.request).__name__}: this socket only answers Look and LookMany")
        assert protocol.connection.peer is not None
        assert isinstance(event.request, messages.Look | messages.LookMany)
        message, blob, blob_bytes = self.answer(protocol.connection.peer, LOCAL_STREAM, event.request)
        protocol.connection.answer(event.stream, message, blob, blob_bytes)

    def lost(self, protocol: PeerProtocol) -> None:
        """Forget a connection that has ended, if it was a program's."""
        self._protocols.pop(protocol, None)

    def _on_lost(self, protocol: PeerProtocol, _reason: str) -> None:
        self.lost(protocol)


def _without_digest(frame: bytes) -> bytes:
    """The frame of a Look without what differs in each: its stream and the digest."""
    return frame[:STREAM_AT] + frame[STREAM_END:DIGEST_AT] + frame[DIGEST_END:]


def is_program(hello: Hello) -> bool:
    """Whether `hello` is a program's, and not a node's."""
    return not hello.peer_port and bool(hello.abilities & messages.LOOKS)
