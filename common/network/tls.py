"""The real network with a cluster key, for members only: TCP with TLS 1.3, and sealed datagrams."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from ..logs import Refusals
from ..tasks import Tasks
from .base import Address
from .doubts import DOUBT_S, Doubts
from .sealing import SealedDatagrams, Seals
from .sockets import host_in, opened
from .tcp import BACKLOG, UdpSockets, dialled

if TYPE_CHECKING:
    from ..stats import Stats
    from .certificates import TlsContexts

_P = TypeVar("_P", bound=asyncio.BaseProtocol)

# A handshake takes 3 ms on two idle cores, and our own dialer gives up after 2 s (`links.DIAL_TIMEOUT_S`).
HANDSHAKE_TIMEOUT_S = 3.0
# Anybody can start a handshake. When this many are under way the oldest ends: honest ones are quick.
HANDSHAKES_MAX = 64
ACCEPT_AGAIN_S = 1.0  # after the process ran out of descriptors

_UNSEALED = "it sends datagrams that were not sealed with this cluster key"
_SILENT = "it took too long over the TLS handshake"
_HUNG_UP = "it ended the TLS handshake: another cluster key, a port scan or edgecache doctor"
_NOT_TLS = "it does not speak TLS: is its node run without --cluster-key?"
_OTHER_KEY = "CERTIFICATE_VERIFY_FAILED"
_REASONS = {
    _OTHER_KEY: "its certificate was not made with this cluster key",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has no certificate",
    "UNSUPPORTED_PROTOCOL": "it speaks TLS, but not 1.3",
    "WRONG_VERSION_NUMBER": _NOT_TLS,
    "UNEXPECTED_MESSAGE": _NOT_TLS,
    "BAD_RECORD_TYPE": _NOT_TLS,
    "RECORD_LAYER_FAILURE": _NOT_TLS,
    "PACKET_LENGTH_TOO_LONG": _NOT_TLS,
    "HTTP_REQUEST": "it speaks HTTP: this is the port for peers",
    "TLSV1_ALERT_UNKNOWN_CA": "it has another cluster key, or none",
    "TLSV1_ALERT_DECRYPT_ERROR": "it has another cluster key",
}
# The reasons by which a dialer without our key ends a handshake.
_DOUBTFUL = {_HUNG_UP, _REASONS["TLSV1_ALERT_UNKNOWN_CA"], _REASONS["TLSV1_ALERT_DECRYPT_ERROR"]}

_log = logging.getLogger(__name__)


class TlsNetwork:
    """Connections between holders of one cluster key. Counts and logs each refusal."""

    def __init__(self, contexts: TlsContexts, datagrams_keys: Sequence[bytes], stats: Stats) -> None:
        self._contexts = contexts
        self._datagrams_keys = datagrams_keys
        self._stats = stats
        self._refusals = Refusals()
        self._doubts = Doubts()
        self._doubting: asyncio.TimerHandle | None = None

    async def connect(self, protocol_factory: Callable[[], _P], address: Address) -> _P:
        """A connection to `address`; OSError, ConnectionRefusedError if that node has none of our keys."""
        loop = asyncio.get_running_loop()
        for key_name, context in self._contexts.clients:
            try:
                _, protocol = await loop.create_connection(
                    protocol_factory, *address,
                    ssl=context, server_hostname=key_name, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
                )  # fmt: skip
                return protocol
            except ssl.SSLError as error:
                refusal = error
                if refusal.reason != _OTHER_KEY:
                    break
        self._refused(f"{address[0]}:{address[1]}", refusal)
        raise ConnectionRefusedError(_reason(refusal))

    def connected(self, address: Address, timeout_s: float) -> ssl.SSLSocket:
        """As `connect`, but a blocking socket."""
        for key_name, context in self._contexts.clients:
            try:  # a socket whose handshake fails is closed
                return context.wrap_socket(dialled(address, timeout_s), server_hostname=key_name)
            except ssl.SSLError as error:
                refusal = error
                if refusal.reason != _OTHER_KEY:
                    break
        raise ConnectionRefusedError(_reason(refusal))

    async def listen(self, protocol_factory: Callable[[], asyncio.BaseProtocol], address: Address) -> _Listener:
        """Accept connections at `address`, port 0 for a free one; OSError."""
        listening = await opened(address, socket.SOCK_STREAM, BACKLOG)
        return _Listener(listening, protocol_factory, self._contexts.server, self._doubts.shook_hands, self._refused)

    async def datagrams(self, receive: Callable[[bytes, Address], None], address: Address) -> SealedDatagrams:
        """See `Network.datagrams`."""
        seals = Seals(self._datagrams_keys)

        def open_and_receive(data: bytes, source: Address) -> None:
            opened, now = seals.open(data, source), asyncio.get_running_loop().time()
            if opened is None:
                self._stats.refused_datagrams += 1
                self._doubts.did_not_open(now, source, _UNSEALED)
                self._resolve_doubts_later()
                return
            self._doubts.opened(now, source)
            receive(opened, source)

        return SealedDatagrams(await UdpSockets.opened(open_and_receive, address), seals)

    def _refused(self, host: str, error: OSError) -> None:
        self._stats.refused_handshakes += 1
        reason = _reason(error)
        if reason in _DOUBTFUL:
            self._doubts.hung_up(asyncio.get_running_loop().time(), host, reason)
            self._resolve_doubts_later()
        else:
            self._log_refusal(host, reason)

    def _log_refusal(self, host: str, reason: str) -> None:
        if (line := self._refusals.line(asyncio.get_running_loop().time(), host, reason)) is not None:
            _log.warning("%s", line)

    def _resolve_doubts_later(self) -> None:
        if self._doubting is None:
            self._doubting = asyncio.get_running_loop().call_later(DOUBT_S, self._resolve_doubts)

    def _resolve_doubts(self) -> None:
        self._doubting = None
        for host, reason in self._doubts.strangers(asyncio.get_running_loop().time()):
            self._log_refusal(host, reason)
        if self._doubts.are_left:
            self._resolve_doubts_later()


class _Listener:
    """Accepts connections, with many TLS handshakes at once.

    asyncio's `create_server` neither reports failed handshakes nor bounds how many are under way.
    """

    def __init__(
        self,
        listening: Sequence[socket.socket],
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        context: ssl.SSLContext,
        on_greeted: Callable[[str], None],
        on_refused: Callable[[str, OSError], None],
    ) -> None:
        self.address: Address = listening[0].getsockname()[:2]
        self._protocol_factory = protocol_factory
        self._context = context
        self._on_greeted = on_greeted
        self._on_refused = on_refused
        self._handshakes: dict[socket.socket, str] = {}  # with the other side's address, the oldest first
        self._tasks: Tasks[None] = Tasks()
        self._accepting = [self._accept_at(one) for one in listening]

    def close(self) -> None:
        """Accept no more connections."""
        for accepting in self._accepting:
            accepting.cancel()
        while self._handshakes:
            self._end_oldest()

    def _accept_at(self, listening: socket.socket) -> asyncio.Task[None]:
        accepting = asyncio.ensure_future(self._accept(listening))
        accepting.add_done_callback(lambda _: listening.close())
        return accepting

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                accepted, peername = await loop.sock_accept(listening)
            except OSError as error:
                self._on_refused("anybody", error)
                await asyncio.sleep(ACCEPT_AGAIN_S)
                continue
            if len(self._handshakes) >= HANDSHAKES_MAX:
                self._on_refused(self._end_oldest(), ConnectionAbortedError("others wait"))
            self._handshakes[accepted] = host_in(peername)
            self._tasks.start(self._shake_hands(accepted, host_in(peername)))
            await asyncio.sleep(0)  # sock_accept returns without waiting while connections are pending

    def _end_oldest(self) -> str:
        """End the oldest handshake, and return the address of its dialer."""
        accepted = next(iter(self._handshakes))
        with contextlib.suppress(OSError):
            # Both loops treat this as the other side's end; when a task is cancelled they may keep the socket.
            accepted.shutdown(socket.SHUT_RDWR)
        return self._handshakes.pop(accepted)

    async def _shake_hands(self, accepted: socket.socket, host: str) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._protocol_factory, accepted, ssl=self._context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
            )
            self._on_greeted(host)
        except OSError as error:
            if accepted in self._handshakes:  # else it was ended here
                self._on_refused(host, error)
        finally:
            self._handshakes.pop(accepted, None)


def _reason(error: OSError) -> str:
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return "no more files and connections may be opened (ulimit -n)"
    if isinstance(error, ConnectionAbortedError):
        return _SILENT  # both loops report a handshake timeout like this
    if not isinstance(error, ssl.SSLError):
        return _HUNG_UP  # also a dialer that rejects our certificate: asyncio sends no alert
    return _REASONS.get(error.reason or "", (error.reason or "the TLS handshake failed").lower().replace("_", " "))
