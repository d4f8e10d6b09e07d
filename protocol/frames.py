"""Sans-I/O framing that multiplexes chunked messages over one byte stream.

A message starts with a frame that carries its kind, its head (MessagePack) and the first chunk of its blob. DATA frames
carry the remaining chunks. Short messages are interleaved with the chunks of long ones, so a small response waits for
at most one chunk, however many large ones are queued. The frame header is little-endian:

    0  body bytes u32     4  kind u8     5  coding u8   6  head bytes u16     8  stream u32     12  blob bytes u32

`blob bytes` is the total blob size in the first frame, and zero in DATA frames. If `coding` is 1, the chunk is
compressed (`compression.py`): `body bytes` counts the compressed size and `blob bytes` the original size. All sizes are
checked against their limits before any memory is allocated.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from .compression import AdaptiveCompressor, decompress
from .errors import RemoteProtocolError

DATA = 0
PLAIN, COMPRESSED = 0, 1

# Typical features fit in one frame, most of which is received directly into its final buffer. With 64 KB chunks,
# receiving 64 concurrent payloads of 151 KB took 20% longer.
CHUNK_BYTES = 256 * 1024
SHORT_BYTES_MAX = 64 * 1024
HEAD_BYTES_MAX = 65_535
BODY_BYTES_MAX = HEAD_BYTES_MAX + CHUNK_BYTES
# Smaller blob parts are copied into one buffer with their header, which is cheaper than sending two buffers.
_JOINED_BYTES_MAX = 8 * 1024
# Reads are capped so that the data is still in the CPU core's cache when it is copied.
_READ_BYTES = 64 * 1024
# A frame with fewer bytes outstanding is buffered whole instead of being split.
_SPLIT_BYTES_MIN = 8 * 1024

HEADER = struct.Struct("<IBBHII")
HEADER_BYTES = HEADER.size
# Receive buffer sizes. Most connections need only the smallest, because large frames are read directly into their
# blobs. The buffer grows to batch many small frames. A new connection starts with the middle size so that whatever the
# peer sends is drained; otherwise the connection could be reset before the peer receives the refusal.
_READER_BYTES = (1024, 8 * 1024, HEADER_BYTES + BODY_BYTES_MAX)

# The first bytes of other protocols that reach this port by mistake, and would be read as a frame size.
_WRONG_PROTOCOL_HINTS = {
    b"\x16\x03": " (it speaks TLS: its node has a cluster key, and this one has none)"
} | dict.fromkeys((b"GE", b"PO", b"PU", b"HE"), " (it speaks HTTP: this is the port for peers)")

Buffer = bytes | bytearray | memoryview


def allocate_uninitialized(size: int) -> memoryview:
    """Return an uninitialized buffer of `size` bytes. The OS commits its pages only as they are written."""
    return np.empty(size, np.uint8).data


class Frame(NamedTuple):
    """One frame. `head` and `piece` (its part of the blob) are views that are valid only until the next read."""

    kind: int
    stream: int
    head: memoryview
    blob_bytes: int
    piece: memoryview
    missing: int = 0
    """The number of bytes of `piece` that have yet to arrive. Nonzero only for a split frame."""


def split_whole_message(data: memoryview) -> tuple[int, int, memoryview, memoryview] | None:
    """Return the kind, stream, head and blob of a message if `data` is exactly that, in one plain frame."""
    if len(data) < HEADER_BYTES:
        return None
    body_bytes, kind, coding, head_bytes, stream, blob_bytes = HEADER.unpack_from(data)
    if coding != PLAIN or not len(data) - HEADER_BYTES == body_bytes == head_bytes + blob_bytes:
        return None
    return kind, stream, data[HEADER_BYTES : HEADER_BYTES + head_bytes], data[HEADER_BYTES + head_bytes :]


class FrameReader:
    """Parses a byte stream into frames.

    The caller reads into `buffer()` and passes the byte count to `receive`. The returned frames are views of the buffer
    and must be consumed before the next call to `buffer()`.

    `split` returns the start of a large, incomplete frame. Each later read then yields a DATA frame, unless the caller
    reads into its own buffer and reports that with `record_direct_read`.
    """

    def __init__(self, blob_bytes_max: int) -> None:
        self._blob_bytes_max = blob_bytes_max
        self._view = allocate_uninitialized(_READER_BYTES[1])
        self._start = 0  # Offset of the first unparsed byte.
        self._end = 0
        self._is_too_small = False
        self.split_stream = 0
        self.missing = 0
        """The number of outstanding bytes of the split frame on `split_stream`."""

    def buffer(self) -> memoryview:
        """Return a non-empty buffer for the next read, compacting or growing the storage as needed."""
        if self._start == self._end:
            self._start = self._end = 0
        elif self._start:
            rest = self._end - self._start
            self._view[:rest] = self._view[self._start : self._end]
            self._start, self._end = 0, rest
        if self._end == len(self._view) or self._is_too_small:  # An unsplit frame must fit entirely.
            view = allocate_uninitialized(next(size for size in _READER_BYTES if size > len(self._view)))
            view[: self._end] = self._view[: self._end]
            self._view, self._is_too_small = view, False
        return self._view[self._end : _READ_BYTES if self._end < _READ_BYTES else None]

    def shrink_buffer(self) -> None:
        """Switch to the smallest buffer unless data is pending. Later frames will be small or read directly."""
        if self._start == self._end:
            self._view = allocate_uninitialized(_READER_BYTES[0])

    @property
    def is_between_frames(self) -> bool:
        """Whether no frame is partially received."""
        return self._start == self._end and not self.missing

    def peek(self, count: int) -> bytes:
        """Return a copy of the `count` bytes just read. Call this before `receive`."""
        return bytes(self._view[self._end : self._end + count])

    def receive(self, count: int) -> list[Frame]:
        """Process `count` bytes that were read into `buffer()` and return the completed frames.

        Raises `RemoteProtocolError` for an invalid frame.
        """
        view, offset = self._view, self._start
        end = self._end = self._end + count
        frames = []
        if self.missing:
            rest_at, offset = offset, min(end, offset + self.missing)
            self.missing -= offset - rest_at
            frames.append(Frame(DATA, self.split_stream, view[:0], 0, view[rest_at:offset], self.missing))
        while end - offset >= HEADER_BYTES:
            body_bytes, kind, coding, head_bytes, stream, blob_bytes = HEADER.unpack_from(view, offset)
            if (
                body_bytes > BODY_BYTES_MAX
                or head_bytes > body_bytes
                or coding > COMPRESSED
                or blob_bytes > self._blob_bytes_max
            ):
                raise RemoteProtocolError(self._describe_error(body_bytes, coding, head_bytes, blob_bytes))
            head_at = offset + HEADER_BYTES
            piece_at, next_at = head_at + head_bytes, head_at + body_bytes
            if next_at > end:
                break
            piece = view[piece_at:next_at]
            if coding == COMPRESSED:
                piece = memoryview(decompress(piece, CHUNK_BYTES))
            frames.append(Frame(kind, stream, view[head_at:piece_at], blob_bytes, piece))
            offset = next_at
        self._start = offset
        frames_min = 1 if len(view) == _READER_BYTES[0] else 2  # One 1 KB response fills the smallest buffer.
        if end == len(view) < _READER_BYTES[-1] and len(frames) >= frames_min:
            self._is_too_small = True
        return frames

    def split(self) -> Frame | None:
        """Consume and return the received part of a large frame whose head is complete, or None if there is none.

        Compressed frames are never split, because they must be decompressed whole.
        """
        view, at, end = self._view, self._start, self._end
        if end - at < HEADER_BYTES or self.missing:
            return None
        body_bytes, kind, coding, head_bytes, stream, blob_bytes = HEADER.unpack_from(view, at)  # checked by `receive`
        head_at = at + HEADER_BYTES
        piece_at = head_at + head_bytes
        missing = head_at + body_bytes - end
        if piece_at > end or missing < _SPLIT_BYTES_MIN or coding == COMPRESSED:
            return None
        self._start, self.split_stream, self.missing = end, stream, missing
        if len(view) < _READER_BYTES[-1] and HEADER_BYTES + body_bytes <= _READ_BYTES:
            self._is_too_small = True
        return Frame(kind, stream, view[head_at:piece_at], blob_bytes, view[piece_at:end], missing)

    def record_direct_read(self, count: int) -> None:
        """Record that the caller read `count` bytes of the split frame into its own buffer."""
        assert count <= self.missing
        self.missing -= count

    def feed(self, data: Buffer) -> list[Frame]:
        """Copy `data` into the buffer and return copies of the completed frames."""
        frames: list[Frame] = []
        view = memoryview(data)
        while view:
            buffer = self.buffer()
            count = min(len(buffer), len(view))
            buffer[:count] = view[:count]
            view = view[count:]
            for frame in self.receive(count):
                head, piece = memoryview(bytes(frame.head)), memoryview(bytes(frame.piece))
                frames.append(frame._replace(head=head, piece=piece))
        return frames

    def _describe_error(self, body_bytes: int, coding: int, head_bytes: int, blob_bytes: int) -> str:
        """Return the error message for an invalid frame header."""
        if body_bytes > BODY_BYTES_MAX:
            hint = _WRONG_PROTOCOL_HINTS.get(body_bytes.to_bytes(4, "little")[:2], "")
            return f"frame of {body_bytes} bytes, at most {BODY_BYTES_MAX}{hint}"
        if coding > COMPRESSED:
            return f"unknown frame compression {coding}: expected {PLAIN} or {COMPRESSED}"
        if head_bytes > body_bytes:
            return f"frame of {body_bytes} bytes with a head of {head_bytes}"
        return f"blob of {blob_bytes} bytes, at most {self._blob_bytes_max}"


class _OutgoingMessage:
    """A queued message and the unsent part of its blob."""

    __slots__ = ("blob", "blob_bytes", "head", "is_compressed", "kind", "left", "stream")

    def __init__(
        self, kind: int, stream: int, head: bytes, blob: Sequence[Buffer], blob_bytes: int, is_compressed: bool
    ) -> None:
        self.kind = kind
        self.stream = stream
        self.head = head
        self.blob = deque(memoryview(part) for part in blob)
        self.blob_bytes = blob_bytes
        self.left = blob_bytes
        self.is_compressed = is_compressed

    def next_frame(self, out: list[Buffer], compressor: AdaptiveCompressor | None) -> int:
        """Append the next frame's buffers to `out` and return their size in bytes."""
        size = min(self.left, CHUNK_BYTES)
        self.left -= size
        parts = self._next_parts(size)
        coding = PLAIN
        if (
            compressor is not None
            and not self.is_compressed
            and (compressed := compressor.maybe_compress(parts, size)) is not None
        ):
            parts, size, coding = [compressed], len(compressed), COMPRESSED
        if self.kind == DATA:
            out.append(HEADER.pack(size, DATA, coding, 0, self.stream, 0))
            sent = HEADER_BYTES + size
        else:
            head_bytes = len(self.head)
            header = HEADER.pack(head_bytes + size, self.kind, coding, head_bytes, self.stream, self.blob_bytes)
            out.append(header + self.head)
            sent = HEADER_BYTES + head_bytes + size
            self.kind = DATA  # All later frames are continuations.
        out += parts
        return sent

    def _next_parts(self, size: int) -> list[Buffer]:
        """Consume and return the next `size` bytes of the blob."""
        parts: list[Buffer] = []
        while size:
            part = self.blob[0]
            if len(part) <= size:
                parts.append(self.blob.popleft())
                size -= len(part)
            else:
                parts.append(part[:size])
                self.blob[0] = part[size:]
                size = 0
        return parts


class FrameWriter:
    """Splits messages into frames and schedules them fairly.

    The smallest messages are sent first. Other single-frame messages alternate with the chunks of long ones, which are
    served round-robin, so neither kind blocks the other.

    Partially sent blobs total at most `in_flight_bytes_max`, the receiver's limit, unless there is only one. A blob
    that would exceed the limit waits, and smaller ones may overtake it.

    If `compressor` is set, it decides which frames to compress.
    """

    def __init__(self, in_flight_bytes_max: int) -> None:
        self.compressor: AdaptiveCompressor | None = None
        self.in_flight_bytes_max = in_flight_bytes_max
        self._in_flight_bytes = 0
        self._ready: list[Buffer] = []  # small messages, whole
        self._ready_bytes = 0
        self.pending_bytes = 0
        """The number of bytes queued for sending."""
        self._short: deque[_OutgoingMessage] = deque()  # one frame each
        self._long: deque[_OutgoingMessage] = deque()  # served round-robin

    @property
    def pending_messages(self) -> int:
        """The number of messages that are still fully or partly queued."""
        return len(self._ready) + len(self._short) + len(self._long)

    def send(
        self,
        kind: int,
        stream: int,
        head: bytes,
        blob: Sequence[Buffer] = (),
        blob_bytes: int = 0,
        *,
        is_compressed: bool = False,
    ) -> None:
        """Queue a message. Small blobs are copied; larger ones are referenced until they are dequeued.

        Set `is_compressed` to avoid compressing a blob twice.
        """
        assert len(head) <= HEAD_BYTES_MAX, f"head of {len(head)} bytes, at most {HEAD_BYTES_MAX}"
        if blob_bytes <= _JOINED_BYTES_MAX or blob_bytes <= min(SHORT_BYTES_MAX, _JOINED_BYTES_MAX * len(blob)):
            header = HEADER.pack(len(head) + blob_bytes, kind, 0, len(head), stream, blob_bytes)
            frame = b"".join((header, head, *blob))
            self._ready.append(frame)
            self._ready_bytes += len(frame)
            self.pending_bytes += len(frame)
        else:
            queue = self._short if blob_bytes <= SHORT_BYTES_MAX else self._long
            queue.append(_OutgoingMessage(kind, stream, head, blob, blob_bytes, is_compressed))
            self.pending_bytes += blob_bytes

    def drop(self, stream: int) -> bool:
        """Remove the message on `stream` if none of it has been sent, and return whether it was removed."""
        for queue in (self._short, self._long):
            for outgoing in queue:
                if outgoing.stream == stream and outgoing.kind != DATA:
                    queue.remove(outgoing)
                    self.pending_bytes -= outgoing.left
                    return True
        return False

    def abort(self, stream: int) -> bool:
        """Discard the rest of a partially sent blob and return whether there was one. The caller notifies the peer."""
        for outgoing in self._long:
            if outgoing.stream == stream and outgoing.kind == DATA:
                self._long.remove(outgoing)
                self.pending_bytes -= outgoing.left
                self._in_flight_bytes -= outgoing.blob_bytes
                return True
        return False

    def take(self, bytes_wanted: int) -> list[Buffer]:
        """Dequeue and return buffers to send: all small messages, then chunks until `bytes_wanted` is reached."""
        out, taken = self._ready, self._ready_bytes
        self._ready, self._ready_bytes = [], 0
        self.pending_bytes -= taken
        if len(out) > 1:
            out = [b"".join(out)]
        while taken < bytes_wanted and (self._short or self._long):
            if self._short:
                outgoing = self._short.popleft()
                taken += outgoing.next_frame(out, self.compressor)
                self.pending_bytes -= outgoing.blob_bytes
            if self._long:
                taken += self._take_chunk(out)
        return out

    def _take_chunk(self, out: list[Buffer]) -> int:
        """Append a chunk of the next long message to `out` and return its size in bytes."""
        while (outgoing := self._long[0]).kind != DATA:
            in_flight_bytes = self._in_flight_bytes + outgoing.blob_bytes
            if not self._in_flight_bytes or in_flight_bytes <= self.in_flight_bytes_max:
                self._in_flight_bytes = in_flight_bytes
                break
            self._long.rotate(-1)  # Terminates because the queue also contains the messages in flight.
        remaining = outgoing.left
        taken = outgoing.next_frame(out, self.compressor)
        self.pending_bytes -= remaining - outgoing.left
        if not outgoing.left:
            self._long.popleft()
            self._in_flight_bytes -= outgoing.blob_bytes
        else:
            self._long.rotate(-1)
        return taken
