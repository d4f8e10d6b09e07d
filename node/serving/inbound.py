"""Accepts connections on the peer port, dispatches their requests and closes idle connections."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from ...common.logs import Refusals
from ...common.network.peer_protocol import PENDING_BYTES_MAX, PeerProtocol
from ...common.tasks import Tasks
from ...protocol import messages
from ...protocol.connection import Asked, Event, Opened
from ...protocol.errors import RemoteProtocolError
from ..members.links import LINK_IDLE_S
from .answer import Answer
from .programs import is_program

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.messages import Hello
    from ..members.introduction import Introduction
    from ..members.ring import NodeId
    from .programs import Programs
    from .responder import Responder

INBOUND_MAX = 512  # One per peer, with headroom for connections that are about to close.
INBOUND_IDLE_S = 2 * LINK_IDLE_S  # A live peer closes its idle connection before this.
TIDY_S = INBOUND_IDLE_S / 20

_log = logging.getLogger(__name__)


class Inbound:
    """The connections that peers opened to this node."""

    def __init__(
        self,
        *,
        introduction: Introduction,
        responder: Responder,
        programs: Programs,
        stats: Stats,
        receive_into: Callable[[int], memoryview],
        on_greeted: Callable[[PeerProtocol, Hello], None],
        on_leave: Callable[[Hello], None],
        on_lost: Callable[[NodeId], None],
    ) -> None:
        """Call `on_handshake` after each handshake, and `on_lost` when such a connection ends.

        `on_handshake` may close the connection.
        """
        self.protocols: dict[PeerProtocol, None] = {}  # Oldest first.
        self._introduction = introduction
        self._responder = responder
        self._programs = programs
        self._stats = stats
        self._receive_into = receive_into
        self._on_greeted = on_greeted
        self._on_leave = on_leave
        self._on_gone = on_lost
        self._refusals = Refusals()
        self._answering: Tasks[None] = Tasks()
        self._tidy_at = 0.0

    def protocol(self) -> PeerProtocol:
        """Create the asyncio protocol for a new connection."""
        return PeerProtocol(
            self._introduction.hello(),
            is_dialer=False,
            on_event=self._on_event,
            on_lost=self._on_lost,
            on_made=self._on_made,
            receive_into=self._receive_into,
            at_once=self._programs.at_once,
        )

    def tidy(self, now: float) -> None:
        """Close connections that have been idle for `INBOUND_IDLE_S`. This checks at most once per `IDLE_CHECK_S`."""
        if now < self._tidy_at:
            return
        self._tidy_at = now + TIDY_S
        for protocol in [p for p in self.protocols if now - p.connection.heard_at > INBOUND_IDLE_S]:
            protocol.close("idle timeout")

    async def stop(self) -> None:
        """Cancel in-flight responses. Connections stay open until `close`."""
        await self._answering.close()

    def close(self) -> None:
        """Close all connections."""
        for protocol in tuple(self.protocols):
            protocol.close()

    # -- connection lifecycle -----------------------------------------------------------------------------------

    def _on_made(self, protocol: PeerProtocol) -> None:
        """Track a new connection, and close it if the limit is exceeded."""
        self.protocols[protocol] = None
        if len(self.protocols) > INBOUND_MAX:
            protocol.close(f"more than {INBOUND_MAX} connections")

    def _on_event(self, protocol: PeerProtocol, event: Event) -> None:
        """Handle a completed handshake or an incoming request."""
        peer = protocol.connection.peer
        assert peer is not None
        if isinstance(event, Opened):
            if is_program(peer):
                self._programs.connected(protocol)
            self._on_greeted(protocol, peer)
        elif isinstance(event, Asked):
            response = self._answer(protocol, peer, event)
            if not isinstance(response, Answer):
                self._answer_later(protocol, event.stream, response)
                return
            protocol.connection.answer(event.stream, response.message, response.blob, response.blob_bytes)
            if isinstance(event.request, messages.Leave):
                self._on_leave(peer)

    def _answer(self, protocol: PeerProtocol, peer: Hello, asked: Asked) -> Answer | Coroutine[Any, Any, Answer]:
        """Route a request to the client handler or the peer responder, and return its response or coroutine."""
        if isinstance(asked.request, messages.Look | messages.LookMany):
            return self._programs.answer(peer, protocol.remote_host, asked.request)
        return self._responder.answer(peer, asked.request, asked.blob)

    def _answer_later(self, protocol: PeerProtocol, stream: int, answer: Coroutine[Any, Any, Answer]) -> None:
        """Await `response` in the background and send it. Reject the request if the peer's send buffer is full."""

        async def send_when_ready() -> None:
            try:
                message, blob, blob_bytes = await answer
            except RemoteProtocolError as error:  # For example, a large payload was corrupt.
                protocol.offended(error)
                return
            protocol.connection.answer(stream, message, blob, blob_bytes)
            protocol.flush()

        if protocol.connection.pending_bytes > PENDING_BYTES_MAX:
            answer.close()
            protocol.connection.answer(stream, messages.Refused("too many unread responses"))
            return
        self._answering.start(send_when_ready())

    def _on_lost(self, protocol: PeerProtocol, reason: str) -> None:
        """Clean up a closed connection. If it violated the protocol, count and log that."""
        self.protocols.pop(protocol, None)
        self._programs.lost(protocol)
        if (peer := protocol.connection.peer) is not None:
            self._on_gone(peer.id)
        if protocol.was_offended:
            if protocol.was_opened:
                self._stats.protocol_errors += 1
            else:
                self._stats.refused_handshakes += 1
            now = asyncio.get_running_loop().time()
            line = self._refusals.line(now, protocol.remote_host, reason, "closed a connection from")
            if line is not None:
                _log.warning("%s", line)
