"""An in-memory connection pair, and helpers that forge frames."""

from __future__ import annotations

import struct
from collections.abc import Callable

import msgspec
import numpy as np
from edgecache.protocol.connection import Connection, Event
from edgecache.protocol.frames import CHUNK_BYTES, allocate_uninitialized
from edgecache.protocol.messages import PROTOCOL_VERSION, Hello, Message, encode
from hypothesis import strategies as st

KEY = bytes(64)
SIZES = st.sampled_from([0, 1, 100, 8192, 8193, CHUNK_BYTES, CHUNK_BYTES + 1, 200_000, 600_000])


def error_id(value: object) -> str:
    """Use the expected error message as the ID of a test case."""
    return value if isinstance(value, str) else "data"


def hello_of(name: str, *, cluster: str = "home", protocol: int = PROTOCOL_VERSION) -> Hello:
    return Hello(protocol, cluster, name, "boot", name, "", 7441, "", 7440, 2**30)


def hello_with_capabilities(name: str, capabilities: int) -> Hello:
    """Return the Hello of a node with the given capabilities."""
    return msgspec.structs.replace(hello_of(name), capabilities=capabilities)


def blob_of(seed: int, size: int) -> bytes:
    """Return bytes in which a missing, repeated or foreign chunk is detectable."""
    period = ((np.arange(251) * 31 + seed * 7) % 251).astype(np.uint8).tobytes()
    return (period * (size // 251 + 1))[:size]


def feed(connection: Connection, data: bytes, now: float = 0.0) -> list[Event]:
    events, view = [], memoryview(data)
    while view:
        buffer = connection.buffer()
        count = min(len(buffer), len(view))
        buffer[:count] = view[:count]
        view = view[count:]
        events += connection.receive(now, count)
    connection.check()
    return events


def drain(connection: Connection, bytes_wanted: int = 2**40) -> bytes:
    return b"".join(connection.data_to_send(bytes_wanted))


def framed(
    message: Message | int, stream: int = 0, blob_bytes: int = 0, piece: bytes = b"", head: bytes | None = None
) -> bytes:
    """Build a raw frame, which need not be valid."""
    kind = message if isinstance(message, int) else message.kind
    if head is None:
        head = b"" if isinstance(message, int) else encode(message)
    return struct.pack("<IBBHII", len(head) + len(piece), kind, 0, len(head), stream, blob_bytes) + head + piece


class Pair:
    """The dialing and listening ends of a lossless in-memory connection."""

    def __init__(
        self,
        *,
        are_open: bool = True,
        receive_into: Callable[[int], memoryview] = allocate_uninitialized,
        capabilities: int = 0,
    ) -> None:
        dialer, listener = (
            msgspec.structs.replace(hello_of(name), capabilities=capabilities) for name in ("dialer", "dialled")
        )
        self.dialer = Connection(dialer, 0.0, is_dialer=True, receive_into=receive_into)
        self.listener = Connection(listener, 0.0, is_dialer=False, receive_into=receive_into)
        if are_open:
            self.up()
            self.down()

    def up(self, now: float = 0.0) -> list[Event]:
        """Deliver everything that the dialer has to send."""
        return feed(self.listener, drain(self.dialer), now)

    def down(self, now: float = 0.0) -> list[Event]:
        """Deliver everything that the listening side has to send."""
        return feed(self.dialer, drain(self.listener), now)

    def send_request(self, request: Message, deadline: float = 1.0, blob: bytes = b"") -> int:
        stream = self.dialer.send_request(request, deadline, (blob,) if blob else (), len(blob))
        assert stream is not None
        return stream
