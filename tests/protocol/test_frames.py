"""Frame parsing, fair scheduling and size limits."""

from __future__ import annotations

import struct
import tracemalloc
from collections.abc import Iterable

import numpy as np
import pytest
import zstandard
from edgecache.protocol.compression import AdaptiveCompressor
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.frames import (
    BODY_BYTES_MAX,
    CHUNK_BYTES,
    DATA,
    HEAD_BYTES_MAX,
    HEADER_BYTES,
    SHORT_BYTES_MAX,
    Frame,
    FrameReader,
    FrameWriter,
    allocate_uninitialized,
)
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.seeds import examples

BLOB_MAX = 10 * CHUNK_BYTES
FrameFields = tuple[int, int, bytes, int, bytes]  # kind, stream, head, blob bytes, piece

FRAMES = st.lists(
    st.tuples(
        st.integers(0, 255), st.integers(0, 2**32 - 1), st.binary(max_size=30), st.integers(0, BLOB_MAX), st.binary()
    ),
    max_size=12,
)


def _fields(frames: Iterable[Frame]) -> list[FrameFields]:
    return [(f.kind, f.stream, bytes(f.head), f.blob_bytes, bytes(f.piece)) for f in frames]


def _wire(kind: int, stream: int, head: bytes, blob_bytes: int, piece: bytes) -> bytes:
    return struct.pack("<IBBHII", len(head) + len(piece), kind, 0, len(head), stream, blob_bytes) + head + piece


def _drain(writer: FrameWriter, bytes_wanted: int = 2**40) -> bytes:
    return b"".join(writer.take(bytes_wanted))


def _blobs(frames: Iterable[Frame]) -> dict[int, bytes]:
    blobs: dict[int, bytes] = {}
    for frame in frames:
        blobs[frame.stream] = blobs.get(frame.stream, b"") + bytes(frame.piece)
    return blobs


# -- reading -------------------------------------------------------------------------------------------------------


@given(FRAMES, st.data())
def test_stream_can_be_split_at_any_offset(frames: list[FrameFields], data: st.DataObject) -> None:
    wire = b"".join(_wire(*frame) for frame in frames)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(wire)), max_size=20)))
    reader, received = FrameReader(BLOB_MAX), []
    for start, end in zip([0, *cuts], [*cuts, len(wire)], strict=True):
        received += _fields(reader.feed(wire[start:end]))
    assert received == frames
    assert reader.is_between_frames


def test_stream_can_arrive_byte_by_byte() -> None:
    frames: list[FrameFields] = [
        (10, 1, b"head", 0, b""),
        (17, 2, b"", 7, b"piece"),
        (DATA, 2, b"", 0, b"of"),
        (3, 9, b"", 0, b""),
    ]
    reader, received = FrameReader(BLOB_MAX), []
    for byte in b"".join(_wire(*frame) for frame in frames):
        received += _fields(reader.feed(bytes([byte])))
    assert received == frames


def test_the_largest_frame_fits_and_the_buffer_is_never_full() -> None:
    largest: FrameFields = (17, 1, b"h" * HEAD_BYTES_MAX, CHUNK_BYTES, b"p" * CHUNK_BYTES)
    wire = 3 * _wire(*largest)
    reader, received = FrameReader(BLOB_MAX), []
    while wire:
        count = min(len(buffer := reader.buffer()), len(wire))
        assert count
        buffer[:count] = wire[:count]
        wire = wire[count:]
        received += _fields(reader.receive(count))
    assert received == 3 * [largest]


def test_small_frames_are_read_in_batches() -> None:
    small: FrameFields = (17, 1, b"h", 3000, b"p" * 3000)
    reader, wire = FrameReader(BLOB_MAX), 40 * _wire(*small)
    reads, received = [], []
    while wire:
        count = min(len(buffer := reader.buffer()), len(wire))
        buffer[:count], wire = wire[:count], wire[count:]
        reads.append(count)
        received += _fields(reader.receive(count))
    assert received == 40 * [small]
    assert len(reads) <= 4


@pytest.mark.parametrize(
    ("header", "message"),
    [
        ((0xFFFFFFFF, 10, 0, 0, 1, 0), f"frame of 4294967295 bytes, at most {BODY_BYTES_MAX}"),
        ((BODY_BYTES_MAX + 1, 10, 0, 0, 1, 0), f"frame of {BODY_BYTES_MAX + 1} bytes"),
        ((0xFFFFFFFF, 255, 255, 65535, 0xFFFFFFFF, 0xFFFFFFFF), "frame of 4294967295 bytes"),
        ((4, 10, 0, 5, 1, 0), "frame of 4 bytes with a head of 5"),
        ((0, 10, 0, 1, 1, 0), "frame of 0 bytes with a head of 1"),
        ((4, 10, 2, 4, 1, 0), "unknown frame compression 2: expected 0 or 1"),
        (
            (0x02010316, 0, 1, 0, 1, 0),
            r"at most 327679 \(it speaks TLS: its node has a cluster key, and this one has none\)",
        ),
        ((int.from_bytes(b"GET ", "little"), 0, 47, 0, 1, 0), r"\(it speaks HTTP: this is the port for peers\)"),
        ((4, 11, 0, 4, 1, 0xFFFFFFFF), f"blob of 4294967295 bytes, at most {BLOB_MAX}"),
        ((4, 11, 0, 4, 1, BLOB_MAX + 1), f"blob of {BLOB_MAX + 1} bytes"),
    ],
)
def test_a_header_beyond_a_limit_is_refused_before_allocating(header: tuple[int, ...], message: str) -> None:
    reader = FrameReader(BLOB_MAX)
    tracemalloc.start()
    try:
        with pytest.raises(RemoteProtocolError, match=message):
            reader.feed(struct.pack("<IBBHII", *header))
        assert tracemalloc.get_traced_memory()[1] < 64 * 1024
    finally:
        tracemalloc.stop()


@given(st.binary(max_size=300))
def test_garbage_is_rejected_or_yields_frames_within_limits(garbage: bytes) -> None:
    try:
        frames = FrameReader(BLOB_MAX).feed(garbage)
    except RemoteProtocolError:
        return
    assert sum(HEADER_BYTES + len(f.head) + len(f.piece) for f in frames) <= len(garbage)
    assert all(f.blob_bytes <= BLOB_MAX for f in frames)


# -- compression ---------------------------------------------------------------------------------------------------


def _slow_link() -> AdaptiveCompressor:
    compressor = AdaptiveCompressor()
    compressor.set_bandwidth(1000)
    return compressor


def _compressible(size: int) -> bytes:
    """Return moderately compressible bytes."""
    return np.random.default_rng(size).integers(0, 32, size, np.uint8).tobytes()


@given(st.integers(1, 3 * CHUNK_BYTES), st.data())
@settings(max_examples=examples(30))
def test_compressed_blob_round_trips_at_any_split(size: int, data: st.DataObject) -> None:
    writer, reader, blob = FrameWriter(2 * BLOB_MAX), FrameReader(BLOB_MAX), _compressible(size)
    writer.compressor = _slow_link()
    writer.send(11, 7, b"head", [blob[: size // 3], blob[size // 3 :]], size)
    wire = _drain(writer)
    assert size < 2 * SHORT_BYTES_MAX or len(wire) < 0.8 * size
    cuts = sorted(data.draw(st.lists(st.integers(0, len(wire)), max_size=10)))
    frames: list[Frame] = []
    for start, end in zip([0, *cuts], [*cuts, len(wire)], strict=True):
        frames += reader.feed(wire[start:end])
        if len(wire) <= size:  # A compressed frame can only be unpacked whole.
            assert reader.split() is None
    assert _blobs(frames) == {7: blob}
    assert (bytes(frames[0].head), frames[0].blob_bytes) == (b"head", size)
    assert reader.is_between_frames


def test_frame_that_decompresses_beyond_chunk_size_is_rejected() -> None:
    body = zstandard.ZstdCompressor().compress(_compressible(CHUNK_BYTES + 1))
    with pytest.raises(RemoteProtocolError, match=f"expand to {CHUNK_BYTES + 1}: at most {CHUNK_BYTES}"):
        FrameReader(BLOB_MAX).feed(struct.pack("<IBBHII", len(body), 11, 1, 0, 1, BLOB_MAX) + body)


# -- writing -------------------------------------------------------------------------------------------------------


@settings(max_examples=examples(50))
@given(
    st.lists(st.tuples(st.binary(max_size=20), st.integers(0, 4 * CHUNK_BYTES)), min_size=1, max_size=8),
    st.lists(st.integers(0, 3 * CHUNK_BYTES), max_size=30),
)
def test_blobs_arrive_intact_under_any_schedule(messages: list[tuple[bytes, int]], takes: list[int]) -> None:
    writer, reader = FrameWriter(2 * BLOB_MAX), FrameReader(BLOB_MAX)
    blobs = {stream: bytes([stream]) * size for stream, (_, size) in enumerate(messages)}
    frames: list[Frame] = []
    for stream, (head, size) in enumerate(messages):
        half = size // 2
        parts = [part for part in (blobs[stream][:half], blobs[stream][half:]) if part]
        writer.send(17, stream, head, parts, size)
        frames += reader.feed(_drain(writer, takes.pop()) if takes else b"")
    while writer.pending_bytes:
        frames += reader.feed(_drain(writer, takes.pop() if takes else 1))
    assert writer.pending_messages == 0
    assert reader.is_between_frames
    assert _blobs(frames) == blobs
    opening = {f.stream: (bytes(f.head), f.blob_bytes) for f in frames if f.kind != DATA}
    assert opening == dict(enumerate(messages))
    assert all(len(f.piece) <= CHUNK_BYTES for f in frames)


def test_small_response_waits_only_for_dequeued_buffers() -> None:
    writer, reader = FrameWriter(3 * BLOB_MAX), FrameReader(BLOB_MAX)
    for stream in (1, 2, 3):
        writer.send(11, stream, b"", [bytes(BLOB_MAX)], BLOB_MAX)
    first = _drain(writer, 3 * CHUNK_BYTES)
    writer.send(12, 4, b"")
    frames = reader.feed(first + _drain(writer))
    assert [f.stream for f in frames][:5] == [1, 2, 3, 4, 1]


def test_short_messages_interleave_with_large_ones() -> None:
    writer, reader = FrameWriter(3 * BLOB_MAX), FrameReader(BLOB_MAX)
    for stream in (1, 2, 3):
        writer.send(11, stream, b"", [bytes(BLOB_MAX)], BLOB_MAX)
    for stream in (4, 5):
        writer.send(11, stream, b"", [bytes(SHORT_BYTES_MAX)], SHORT_BYTES_MAX)
    frames = reader.feed(_drain(writer))
    assert [f.stream for f in frames][:6] == [4, 1, 5, 2, 3, 1]


def test_large_responses_are_sent_round_robin() -> None:
    writer, reader = FrameWriter(2 * BLOB_MAX), FrameReader(BLOB_MAX)
    writer.send(11, 1, b"", [bytes(BLOB_MAX)], BLOB_MAX)
    writer.send(11, 2, b"", [bytes(2 * CHUNK_BYTES)], 2 * CHUNK_BYTES)
    frames = reader.feed(_drain(writer))
    assert [f.stream for f in frames] == [1, 2, 1, 2] + (BLOB_MAX // CHUNK_BYTES - 2) * [1]


def test_blobs_in_flight_respect_receiver_limit() -> None:
    writer, reader = FrameWriter(3 * CHUNK_BYTES), FrameReader(BLOB_MAX)
    sizes = {1: 2, 2: 2, 3: 1, 4: 9, 5: 3}  # chunks
    for stream, chunks in sizes.items():
        writer.send(11, stream, b"", [bytes([stream]) * chunks * CHUNK_BYTES], chunks * CHUNK_BYTES)
    frames = reader.feed(_drain(writer, 1)) + reader.feed(_drain(writer))
    remaining: dict[int, int] = {}
    for frame in frames:
        if frame.kind != DATA:
            remaining[frame.stream] = sizes[frame.stream]
            assert len(remaining) == 1 or sum(sizes[stream] for stream in remaining) <= 3
        remaining[frame.stream] -= 1
        if not remaining[frame.stream]:
            del remaining[frame.stream]
    assert _blobs(frames) == {stream: bytes([stream]) * chunks * CHUNK_BYTES for stream, chunks in sizes.items()}


def test_only_unsent_message_can_be_dropped() -> None:
    writer, reader = FrameWriter(2 * BLOB_MAX), FrameReader(BLOB_MAX)
    for stream in (1, 2):
        writer.send(17, stream, b"", [bytes(3 * CHUNK_BYTES)], 3 * CHUNK_BYTES)
    writer.send(10, 3, b"small")
    sent = _drain(writer, CHUNK_BYTES)
    assert not writer.drop(1)
    assert writer.drop(2)
    assert not writer.drop(2)
    assert not writer.drop(3)
    assert not writer.drop(99)
    assert writer.pending_bytes == 2 * CHUNK_BYTES
    assert set(_blobs(reader.feed(sent + _drain(writer)))) == {1, 3}
    assert writer.pending_bytes == 0


def test_a_large_blob_is_not_copied() -> None:
    writer, blob = FrameWriter(2 * BLOB_MAX), bytearray(BLOB_MAX)
    writer.send(11, 1, b"", [blob], BLOB_MAX)
    pieces = [buffer for buffer in writer.take(2**40) if isinstance(buffer, memoryview)]
    assert sum(map(len, pieces)) == BLOB_MAX
    assert all(piece.obj is blob for piece in pieces)


def test_small_messages_are_coalesced() -> None:
    writer = FrameWriter(2 * BLOB_MAX)
    for stream in range(100):
        writer.send(11, stream, b"", [bytes(100), bytes(200)], 300)
    assert len(writer.take(1)) == 1
    assert writer.take(1) == []


def test_oversized_head_fails_assertion() -> None:
    with pytest.raises(AssertionError, match="head of 65536 bytes, at most 65535"):
        FrameWriter(1).send(10, 1, bytes(HEAD_BYTES_MAX + 1))


def test_memory_for_an_announced_blob_is_writable() -> None:
    buffer = allocate_uninitialized(5)
    buffer[:] = b"hello"
    assert bytes(buffer.toreadonly()) == b"hello"
    assert buffer.format == "B"
