"""Serves memory hits to clients on the LAN in one round trip over the binary protocol.

Clients use HTTP for everything else: features stored elsewhere, images to encode, and encoder names that this node
cannot resolve alone.
"""

from __future__ import annotations

from itertools import compress
from typing import TYPE_CHECKING

from ...common.network.peer_protocol import PeerProtocol
from ...protocol import messages
from ...protocol.compatibility import adapt_payload, supports_all_payloads
from ...protocol.connection import HandshakeCompleted, RequestReceived
from ...protocol.errors import EdgeCacheError, RemoteProtocolError
from ...protocol.frames import CHUNK_BYTES, HEADER, HEADER_BYTES, PLAIN, SHORT_BYTES_MAX
from ...protocol.keys import DIGEST_BYTES
from ..lookup.memory_reader import LOCAL_STREAM, MemoryReader
from .response import PeerResponse, build_batch_response

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ...protocol.connection import Event
    from ...protocol.frames import Buffer
    from ...protocol.messages import Hello
    from ..access_log import AccessLog
    from ..lookup.lookup import Lookup
    from ..validity.versions import Versions

CLIENTS_MAX = 256  # Leaves some connections free for peers.
_MISSING = PeerResponse(messages.Missing())
_FOUND = messages.Found()
_FOUND_HEAD = messages.encode(_FOUND)
STREAM_AT, STREAM_END = 8, 12  # The position of the stream ID in a frame.
DIGEST_AT = HEADER_BYTES + 3  # The digest is the first field of a lookup request.
DIGEST_END = DIGEST_AT + DIGEST_BYTES


class ClientHandler:
    """Handles client lookups in the memory tier and tracks client connections.

    Misses reach the access log when the client retries them over HTTP. Any user on this device can connect to the local
    socket, so it accepts only lookups.
    """

    def __init__(
        self, lookup: Lookup, versions: Versions, hello: Callable[[], Hello], access_log: AccessLog | None = None
    ) -> None:
        # A parsed request is the encoder digest and the minimum fidelity.
        self._memory: MemoryReader[tuple[bytes, float]] = lookup.memory_reader(access_log)
        self._versions = versions
        self._hello = hello
        self._protocols: dict[PeerProtocol, None] = {}  # Oldest first.

    def respond(self, client: Hello, host: str, request: messages.ClientGet | messages.ClientBatchGet) -> PeerResponse:
        """Return a response with the requested payloads that are in memory. All clients on `host` share one stream."""
        encoder = self._resolve_encoder(request.encoder, request.version)
        if isinstance(request, messages.ClientBatchGet):
            return self._respond_to_batch(client, request.digests, encoder)
        if encoder is None:
            return _MISSING
        self._cache_request(request, encoder)
        key = request.digest + encoder
        payload = self._memory.peek(key)
        if payload is None or payload.fidelity < request.min_fidelity:
            return _MISSING
        self._memory.record_hits((key,), host)
        converted = adapt_payload(payload, client)
        return _MISSING if converted is None else PeerResponse(_FOUND, (converted.sendable,), converted.nbytes)

    def try_fast_path(self, protocol: PeerProtocol, frame: bytes) -> Sequence[Buffer]:
        """Return the raw response to `frame`, or an empty sequence to fall back to regular parsing.

        This fast path applies to a memory hit for a single lookup whose options match an earlier request.
        """
        parsed, client = self._memory.get_parsed(_frame_template(frame)), protocol.connection.peer
        stream = int.from_bytes(frame[STREAM_AT:STREAM_END], "little")
        if parsed is None or not stream or client is None or not supports_all_payloads(client):
            return ()
        encoder, min_fidelity = parsed
        key = frame[DIGEST_AT:DIGEST_END] + encoder
        payload = self._memory.peek(key)
        if payload is None or payload.fidelity < min_fidelity or (size := len(payload.buffer)) > CHUNK_BYTES:
            return ()
        self._memory.record_hits((key,), protocol.remote_host if protocol.remote[1] else LOCAL_STREAM)
        head = HEADER.pack(len(_FOUND_HEAD) + size, _FOUND.kind, PLAIN, len(_FOUND_HEAD), stream, size) + _FOUND_HEAD
        return (
            (b"".join((head, payload.sendable)),) if size <= SHORT_BYTES_MAX else (head, memoryview(payload.sendable))
        )

    def _cache_request(self, request: messages.ClientGet, encoder: bytes) -> None:
        """Cache the resolved encoder, so that later requests with the same options take the fast path."""
        head = messages.encode(request)
        frame = HEADER.pack(len(head), request.kind, PLAIN, len(head), 0, 0) + head
        self._memory.cache_parsed(_frame_template(frame), (encoder, request.min_fidelity))

    def _resolve_encoder(self, name: str, version: str) -> bytes | None:
        """Return the digest of the named encoder, or None if this node cannot resolve it alone."""
        if not name and self._versions.registry.own is None:
            return None
        try:
            return self._versions.resolver.resolve(name or None, version or None).digest
        except EdgeCacheError:
            return None

    def _respond_to_batch(self, client: Hello, digests: Sequence[bytes], encoder: bytes | None) -> PeerResponse:
        """Respond with the payloads of `digests` that are in memory, and record the hits.

        If `encoder` is None, all of them miss. Raises `RemoteProtocolError` for more than `KEYS_MAX` digests.
        """
        if len(digests) > messages.KEYS_MAX:
            raise RemoteProtocolError(f"{len(digests)} digests in one request; the limit is {messages.KEYS_MAX}")
        if encoder is None:
            return build_batch_response(client, [None] * len(digests))
        keys = [digest + encoder for digest in digests]
        payloads = self._memory.peek_many(keys)
        self._memory.record_hits(keys if all(payloads) else list(compress(keys, payloads)))
        return build_batch_response(client, payloads)

    # -- clients on this device -----------------------------------------------------------------------------------

    def create_protocol(self) -> PeerProtocol:
        """Create the asyncio protocol for a new connection on the local socket."""
        return PeerProtocol(
            self._hello(),
            is_dialer=False,
            on_event=self._on_event,
            on_lost=self._on_lost,
            on_connected=self.add_connection,
            fast_path=self.try_fast_path,
        )

    def close(self) -> None:
        """Close all connections."""
        for protocol in tuple(self._protocols):
            protocol.close()

    def add_connection(self, protocol: PeerProtocol) -> None:
        """Track a client connection. Above `CLIENTS_MAX`, close the oldest one, whose client can reconnect."""
        self._protocols[protocol] = None
        if len(self._protocols) > CLIENTS_MAX:
            next(iter(self._protocols)).close()

    def _on_event(self, protocol: PeerProtocol, event: Event) -> None:
        """Respond to a lookup on the local socket. Raises `RemoteProtocolError` for any other request."""
        if isinstance(event, HandshakeCompleted):
            return
        assert isinstance(event, RequestReceived)
        if event.request.kind not in messages.CLIENT_REQUESTS:
            raise RemoteProtocolError(
                f"{type(event.request).__name__}: this socket only accepts ClientGet and ClientBatchGet"
            )
        assert protocol.connection.peer is not None
        assert isinstance(event.request, messages.ClientGet | messages.ClientBatchGet)
        message, blob, blob_bytes = self.respond(protocol.connection.peer, LOCAL_STREAM, event.request)
        protocol.connection.send_response(event.stream, message, blob, blob_bytes)

    def remove_connection(self, protocol: PeerProtocol) -> None:
        """Stop tracking a closed connection. Unknown connections are ignored."""
        self._protocols.pop(protocol, None)

    def _on_lost(self, protocol: PeerProtocol, _reason: str) -> None:
        self.remove_connection(protocol)


def _frame_template(frame: bytes) -> bytes:
    """Return a lookup frame without its stream ID and digest, for use as a cache key."""
    return frame[:STREAM_AT] + frame[STREAM_END:DIGEST_AT] + frame[DIGEST_END:]


def is_client(hello: Hello) -> bool:
    """Return whether the handshake comes from a client rather than a node."""
    return not hello.peer_port and bool(hello.abilities & messages.CLIENT_GETS)
