"""An accept loop that bounds the number of connections whose handshake has not finished."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Sequence

from ..tasks import Job, TaskSet, spawn
from .base import Address
from .sockets import sockaddr_host

ACCEPT_RETRY_S = 1.0  # The delay after the process runs out of file descriptors.


class Acceptor:
    """Accepts connections and passes each socket and its remote host to `handshake`, which then owns the socket.

    asyncio's `create_server` neither reports failed handshakes nor limits how many are in progress. Anyone can start
    one, so the oldest is aborted at `handshakes_max`: legitimate handshakes finish quickly.
    """

    def __init__(
        self,
        listening: Sequence[socket.socket],
        handshake: Callable[[socket.socket, str], Awaitable[None]],
        handshakes_max: int,
        on_refused: Callable[[str, OSError], None],
    ) -> None:
        self.address: Address = listening[0].getsockname()[:2]
        self._handshake = handshake
        self._handshakes_max = handshakes_max
        self._on_refused = on_refused
        self._handshakes: dict[socket.socket, str] = {}  # The remote host of each socket, oldest first.
        self._tasks: TaskSet[None] = TaskSet()
        self._accepting = [self._start_accepting(sock) for sock in listening]

    def close(self) -> None:
        """Stop accepting connections and abort the handshakes in progress."""
        for accepting in self._accepting:
            accepting.cancel()
        while self._handshakes:
            self._abort_oldest()

    async def wait_closed(self) -> None:
        """Wait until the listening sockets and the aborted connections are closed. Call `close` first."""
        await asyncio.wait([*self._accepting, *self._tasks])

    def _start_accepting(self, listening: socket.socket) -> asyncio.Task[None]:
        """Start and return a task that accepts connections on `listening` and closes the socket when it ends."""
        accepting = spawn(self._accept(listening))
        accepting.add_done_callback(lambda _: listening.close())
        return accepting

    async def _accept(self, listening: socket.socket) -> None:
        """Accept connections and start a handshake for each, until canceled."""
        loop = asyncio.get_running_loop()
        job = Job("Accepting connections")
        while True:
            async with job:
                try:
                    accepted, peername = await loop.sock_accept(listening)
                except OSError as error:
                    self._on_refused("anybody", error)
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                if len(self._handshakes) >= self._handshakes_max:
                    self._on_refused(self._abort_oldest(), ConnectionAbortedError("too many concurrent handshakes"))
                self._handshakes[accepted] = sockaddr_host(peername)
                self._tasks.start(self._run_handshake(accepted, sockaddr_host(peername)))
                await asyncio.sleep(0)  # Yield, because sock_accept() does not while connections are pending.

    def _abort_oldest(self) -> str:
        """Abort the oldest handshake and return its remote host."""
        accepted = next(iter(self._handshakes))
        with contextlib.suppress(OSError):
            # asyncio and uvloop both treat this as EOF. Canceling the task instead could leave the socket open.
            accepted.shutdown(socket.SHUT_RDWR)
        return self._handshakes.pop(accepted)

    async def _run_handshake(self, accepted: socket.socket, host: str) -> None:
        try:
            await self._handshake(accepted, host)
        except OSError as error:
            if accepted in self._handshakes:  # Otherwise this acceptor aborted the handshake.
                self._on_refused(host, error)
        finally:
            self._handshakes.pop(accepted, None)
