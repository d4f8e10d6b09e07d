"""Drives a peer connection from an asyncio transport."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from ...protocol.connection import BLOB_BYTES_MAX, Connection, Event, Opened
from ...protocol.errors import RemoteProtocolError
from ...protocol.frames import uninitialized
from .base import Address
from .sockets import host_in

if TYPE_CHECKING:
    from ...protocol.frames import Buffer
    from ...protocol.messages import Hello


# What the transport may hold: enough to keep a fast link busy. A small answer never waits behind more than that.
WRITE_BYTES = 512 * 1024
# While this much waits for a peer that asks faster than it reads, nothing is read from it. Its pings wait too then, so
# there is room for a few answers of the largest kind; they are the store's own bytes, not copies.
PENDING_BYTES_MAX = 2 * BLOB_BYTES_MAX
AT_ONCE_BYTES_MAX = 256  # longer questions are about many features
# Time for a closed connection to send its last words; a peer that reads nothing would keep it open for ever.
CLOSE_TIMEOUT_S = 1.0


def seen_from(me: Hello, local_host: str, remote: Address) -> Hello:
    """A dialer's Hello on a connection from `local_host` to `remote`."""
    if not me.peer_port:  # a program, or an edge node at its cloud node: nobody dials it
        return me
    # Its address on this connection, unless it listens only on the other family of addresses.
    is_served = me.own_host != "" and (":" in local_host) == (":" in me.own_host)
    return replace(me, own_host=local_host if is_served else me.own_host, your_host=remote[0], your_port=remote[1])


class PeerProtocol(asyncio.BufferedProtocol):
    """Feeds one Connection from a transport and empties it into the transport; events go to `on_event`.

    `on_made` is called once connected, over TLS after the certificates are checked. The other side must be the node
    that its certificate names.
    """

    def __init__(
        self,
        me: Hello,
        *,
        is_dialer: bool,
        on_event: Callable[[PeerProtocol, Event], None],
        on_lost: Callable[[PeerProtocol, str], None],
        on_made: Callable[[PeerProtocol], None] | None = None,
        receive_into: Callable[[int], memoryview] = uninitialized,
        at_once: Callable[[PeerProtocol, bytes], Sequence[Buffer]] | None = None,
    ) -> None:
        """`at_once` is given a short message that came while nothing else was under way; it may return the answer."""
        self._at_once = at_once
        self._loop = asyncio.get_running_loop()
        self.connection: Connection
        """Set once connected."""
        self._me = me
        self._receive_into = receive_into
        self._is_dialer = is_dialer
        self._on_event = on_event
        self._on_lost = on_lost
        self._on_made = on_made
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_at = math.inf
        self._may_write = True
        self._may_read = True
        self._is_dispatching = False
        self._end = ""
        self.remote: Address = ("?", 0)
        """The address of the other side."""
        self.local_host = "?"
        """The address of this device that the connection uses."""
        self.was_opened = False
        """Whether the other side said Hello, under an id that its certificate allows."""
        self.was_offended = False
        """Whether the connection ended because the other side broke the rules."""

    @property
    def remote_host(self) -> str:
        """The host of the other side."""
        return self.remote[0]

    @property
    def is_open(self) -> bool:
        """Whether the connection can still be used."""
        return self._transport is not None and not self._transport.is_closing()

    def close(self, reason: str = "") -> None:
        """Send what the transport still takes, and `reason` if there is one; then end the connection."""
        if self._transport is None or self._transport.is_closing():
            return
        self._end = self._end or reason
        if reason:
            self.connection.refuse(reason)
        self._write(self._transport)
        self._transport.close()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(CLOSE_TIMEOUT_S, self._transport.abort)

    def abort(self, reason: str) -> None:
        """End the connection at once."""
        self._end = self._end or reason
        if self._transport is not None:
            self._transport.abort()

    def flush(self) -> None:
        """Hand waiting bytes to the transport, as far as it takes them. Call this after each use of `connection`."""
        if self._is_dispatching or self._transport is None or self._transport.is_closing():
            return
        pending_bytes = self._write(self._transport)
        if pending_bytes > PENDING_BYTES_MAX and self._may_read and not self._is_dialer:
            # Only the accepting side stops reading: two sides that wait for each other to read would wait for ever.
            self._may_read = False
            self._transport.pause_reading()
        elif not self._may_read and pending_bytes <= PENDING_BYTES_MAX // 2:
            self._may_read = True
            self._transport.resume_reading()
        self._schedule()

    # -- what asyncio calls -------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send our Hello: the socket is connected."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport offers the same methods
        self._transport.set_write_buffer_limits(high=WRITE_BYTES)
        here, there = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
        if isinstance(here, tuple) and isinstance(there, tuple):  # otherwise it is a local socket of a program
            self.local_host, self.remote = host_in(here), (host_in(there), there[1])
        me = seen_from(self._me, self.local_host, self.remote) if self._is_dialer else self._me
        self.connection = Connection(me, self._loop.time(), is_dialer=self._is_dialer, receive_into=self._receive_into)
        if self._on_made is not None:
            self._on_made(self)
        self.flush()

    def get_buffer(self, sizehint: int) -> memoryview:
        """The buffer that asyncio receives into."""
        return self.connection.buffer()

    def buffer_updated(self, nbytes: int) -> None:
        """Handle `nbytes` received bytes."""
        now = self._loop.time()
        at_once = self._at_once if nbytes <= AT_ONCE_BYTES_MAX and self._may_write else None
        if at_once is not None and (asked := self.connection.alone(now, nbytes)) is not None:
            answer = at_once(self, asked)
            for part in answer:
                cast(asyncio.Transport, self._transport).write(part)
            if answer:
                return
        try:
            self._dispatch(self.connection.received(now, nbytes))
        except RemoteProtocolError as error:
            self.offended(error)

    def eof_received(self) -> bool:
        """The other side has stopped sending: close."""
        return False

    def pause_writing(self) -> None:
        """Stop writing: the transport is full."""
        self._may_write = False

    def resume_writing(self) -> None:
        """Write on: the transport has room."""
        self._may_write = True
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the end of the connection, whichever side ended it."""
        if self._timer is not None:
            self._timer.cancel()
        self._on_lost(self, self._end or (str(exc) if exc else "closed by the peer"))

    # -- inside -------------------------------------------------------------------------------------------------

    def _write(self, transport: asyncio.Transport) -> int:
        """Write what the transport takes; the number of bytes that still wait."""
        connection = self.connection
        while (pending_bytes := connection.pending_bytes) and self._may_write:
            *buffers, last = connection.take(WRITE_BYTES)
            if buffers:
                transport.writelines(buffers)
            transport.write(last)  # from Python 3.12 on asyncio's writelines never calls pause_writing; write does
        return pending_bytes

    def _dispatch(self, events: Sequence[Event]) -> None:
        self._is_dispatching = True  # all answers to one read go out together
        try:
            for event in events:
                if self.is_open:
                    if isinstance(event, Opened):
                        self._check_id(event.hello.id)
                    self._on_event(self, event)
        finally:
            self._is_dispatching = False
        self.flush()

    def _check_id(self, claimed: str) -> None:
        assert self._transport is not None
        certificate = self._transport.get_extra_info("peercert")  # None where there is no TLS
        if certificate is not None and (("commonName", claimed),) not in certificate.get("subject", ()):
            raise RemoteProtocolError(f"node {claimed!r}: its certificate is another node's")
        self.was_opened = True

    def _schedule(self) -> None:
        # An early timer is harmless: it only checks again. The time is stored here because uvloop returns no
        # TimerHandle for a timer that is already due.
        if (deadline := self.connection.deadline()) >= self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = self._loop.call_at(deadline, self._tick), deadline

    def _tick(self) -> None:
        self._timer, self._timer_at = None, math.inf
        try:
            self._dispatch(self.connection.tick(self._loop.time()))
        except RemoteProtocolError as error:
            self.offended(error)

    def offended(self, error: RemoteProtocolError) -> None:
        """Tell the other side which rule it broke, and end the connection."""
        self.was_offended = True
        self.close(str(error))
