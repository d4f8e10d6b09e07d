"""A connection rejects peers that violate the protocol."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import numpy as np
import pytest
from edgecache.protocol.connection import (
    BLOB_BYTES_MAX,
    FRAME_TIMEOUT_S,
    HANDSHAKE_TIMEOUT_S,
    MESSAGE_TIMEOUT_S,
    STREAMS_MAX,
    Connection,
    RequestReceived,
    ResponseReceived,
)
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.frames import CHUNK_BYTES, DATA
from edgecache.protocol.messages import (
    Ack,
    Batch,
    BatchGet,
    Cancel,
    Found,
    Get,
    GetState,
    Member,
    Message,
    Missing,
    Put,
    Refused,
    State,
)

from tests.protocol.pairs import KEY, Pair, blob_of, error_id, feed, framed, hello_of

# -- the handshake -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_dialer", [True, False])
@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (framed(hello_of("x", cluster="office")), "cluster 'office': this node is in 'home'"),
        (framed(hello_of("x", protocol=2)), "protocol 2: this node speaks 1"),
        (framed(hello_of("x", protocol=-1)), "protocol -1"),
        (framed(Get(KEY), 1), "Get before Hello"),
        (framed(Found(), 1, 5, b"12345"), "Found before Hello"),
        (framed(Refused("no\r\nroom")), r"refused by the peer: 'no\\r\\nroom'"),
        (framed(DATA, 1, piece=b"1"), "DATA on stream 1"),
        (framed(hello_of("x"), 0, 9, b"123456789"), "Hello with 9 bytes of a blob of 9"),
        (framed(hello_of("x"), 0, 0, b"123"), "Hello with 3 bytes of a blob of 0"),
        (framed(99), "message of kind 99: protocol 1 has none"),
        (framed(hello_of("x")) + framed(hello_of("x")), "Hello from the"),
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", "frame of 542393671 bytes"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(40), "frame of"),  # TLS
        (b"\xff" * 64, "frame of 4294967295 bytes"),
    ],
    ids=error_id,
)
def test_a_peer_without_a_proper_hello_is_refused(is_dialer: bool, data: bytes, reason: str) -> None:
    connection = Connection(hello_of("me"), 0.0, is_dialer=is_dialer)
    with pytest.raises(RemoteProtocolError, match=reason):
        feed(connection, data)


def test_a_peer_that_sends_no_hello_in_time_is_refused() -> None:
    connection = Connection(hello_of("me"), 100.0, is_dialer=False)
    assert connection.deadline() == 100.0 + HANDSHAKE_TIMEOUT_S
    assert connection.tick(100.0 + HANDSHAKE_TIMEOUT_S - 0.01) == []
    for byte in framed(hello_of("x"))[:-1]:
        feed(connection, bytes([byte]), 104.9)  # Trickled bytes do not extend the deadline.
    with pytest.raises(RemoteProtocolError, match=f"no Hello within {HANDSHAKE_TIMEOUT_S} s"):
        connection.tick(100.0 + HANDSHAKE_TIMEOUT_S)


def test_refusal_reason_is_truncated() -> None:
    pair = Pair()
    pair.listener.refuse("because " * 20_000)
    with pytest.raises(RemoteProtocolError) as exc_info:
        pair.down()
    assert len(str(exc_info.value)) < 300


# -- violations by the dialer --------------------------------------------------------------------------------------


def _listener() -> Connection:
    return Pair().listener


def _put(stream: int, blob_bytes: int, piece: bytes = b"") -> bytes:
    return framed(Put(0), stream, blob_bytes, piece)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (framed(Get(KEY), 0), "request on stream 0, which is in use"),
        (framed(Get(KEY), 1) * 2, "request on stream 1, which is in use"),
        (_put(0, 5), "request on stream 0"),
        (framed(Get(KEY), 1) + _put(1, 5, b"123"), "request on stream 1, which is in use"),
        (_put(1, 5, b"123") + framed(Get(KEY), 1), "Get on stream 1, where a blob is still arriving"),
        (_put(1, 5, b"123") + _put(1, 5, b"123"), "Put on stream 1, where a blob is still arriving"),
        (_put(1, 5, b"123456"), "Put with 6 bytes of a blob of 5"),
        (_put(1, 5, b"123") + framed(DATA, 1, piece=b"456"), "6 bytes of a blob of 5"),
        (_put(1, 5, b"123") + framed(DATA, 2, piece=b"45"), "DATA on stream 2, where no blob is arriving"),
        (_put(1, 5, b"12345") + framed(DATA, 1, piece=b"6"), "DATA on stream 1, where no blob is arriving"),
        (_put(1, 5, b"123") + framed(DATA, 1), "DATA of 0 bytes"),
        (_put(1, 5) + framed(DATA, 1), "DATA of 0 bytes"),
        (_put(1, 5) + framed(DATA, 1, piece=b"1", head=b"h"), "with a head of 1"),
        (_put(1, 5) + framed(DATA, 1, blob_bytes=5, piece=b"1"), "DATA of 1 bytes"),
        (_put(1, BLOB_BYTES_MAX + 1), f"blob of {BLOB_BYTES_MAX + 1} bytes, at most {BLOB_BYTES_MAX}"),
        (_put(1, BLOB_BYTES_MAX) + _put(2, BLOB_BYTES_MAX) + _put(3, 1), "bytes in flight"),
        (framed(Get(KEY), 1, 5, b"12345"), "Get with 5 bytes of a blob of 5"),
        (framed(Get(KEY), 1, 0, b"12345"), "Get with 5 bytes of a blob of 0"),
        (framed(Cancel(), 1, 0, b"1"), "Cancel with 1 bytes of a blob of 0"),
        (framed(Found(), 1), "Found from the dialing side"),
        (framed(Ack(b"", 0), 1), "Ack from the dialing side"),
        (framed(hello_of("x"), 0), "Hello from the dialing side"),
        (framed(Refused("why"), 0), "refused by the peer: 'why'"),
        (framed(99, 1), "message of kind 99"),
        (framed(Get.kind, 1, head=b"\x91\xc0"), "Get cannot be decoded"),
        (framed(Get.kind, 1, head=b"\x92\xc4\x00" + b"\x91" * 60_000), "Get cannot be decoded"),
        # Large frames are rejected before they are complete:
        (framed(Put(0), 1, 9000, bytes(20_000))[:100], "Put with 20000 bytes of a blob of 9000"),
        (framed(Get(KEY), 1, 20_000, bytes(20_000))[:200], "Get with 20000 bytes of a blob of 20000"),
        (_put(1, 9000, b"1") + framed(DATA, 1, piece=bytes(20_000))[:100], "20001 bytes of a blob of 9000"),
        (framed(DATA, 1, piece=bytes(20_000))[:16], "DATA on stream 1, where no blob is arriving"),
        (framed(99, 1, 20_000, bytes(20_000))[:16], "message of kind 99"),
    ],
    ids=error_id,
)
def test_a_dialer_that_breaks_the_rules_is_refused(data: bytes, reason: str) -> None:
    with pytest.raises(RemoteProtocolError, match=reason):
        feed(_listener(), data)


def test_request_limit_counts_partial_and_pending_requests() -> None:
    arriving = b"".join(_put(stream, 9, b"1") for stream in range(1, STREAMS_MAX + 3))
    waiting = b"".join(framed(Get(KEY), stream) for stream in range(1, STREAMS_MAX + 3))
    for data in (arriving, waiting):
        with pytest.raises(RemoteProtocolError, match=f"more than {STREAMS_MAX} requests in flight"):
            feed(_listener(), data)


def test_dialer_that_reads_no_responses_is_rejected() -> None:
    listener = _listener()
    for stream in range(1, STREAMS_MAX + 2):
        feed(listener, framed(Get(KEY), stream))
        listener.send_response(stream, Found(), (bytes(100_000),), 100_000)
    with pytest.raises(RemoteProtocolError, match=f"more than {STREAMS_MAX} requests in flight"):
        feed(listener, framed(Get(KEY), STREAMS_MAX + 2))


def test_cancelling_an_unknown_request_does_nothing() -> None:
    listener = _listener()
    assert feed(listener, b"".join(framed(Cancel(), stream) for stream in range(1000))) == []
    assert listener.pending_bytes == 0


def test_trickled_frame_times_out() -> None:
    listener = _listener()
    frame = framed(Get(KEY), 1)
    feed(listener, frame[:1], 50.0)
    assert listener.deadline() == 50.0 + FRAME_TIMEOUT_S
    for step in range(1, 10):
        feed(listener, frame[step : step + 1], 50.0 + step)
    with pytest.raises(RemoteProtocolError, match=f"made no progress within {FRAME_TIMEOUT_S} s"):
        listener.tick(50.0 + FRAME_TIMEOUT_S)


@pytest.mark.parametrize("size", [100, 60_000, 151_504, 600_000])
def test_payload_uses_custom_allocator_but_batch_does_not(size: int) -> None:
    buffers: list[memoryview] = []

    def allocate(size: int) -> memoryview:
        buffers.append(memoryview(bytearray(size)))
        return buffers[-1]

    pair, sent = Pair(receive_into=allocate), blob_of(1, size)
    pair.send_request(Put(0), blob=sent)
    (request,) = pair.up()
    stream = pair.send_request(Get(KEY))
    pair.up()
    pair.listener.send_response(stream, Found(), (sent,), size)
    (found,) = pair.down()
    stream = pair.send_request(BatchGet([KEY]))
    pair.up()
    pair.listener.send_response(stream, Batch([size]), (sent,), size)
    pair.down()
    assert isinstance(request, RequestReceived)
    assert isinstance(found, ResponseReceived)
    assert [bytes(memory) for memory in buffers] == [sent, sent]
    assert request.blob.obj is buffers[0].obj
    assert found.blob.obj is buffers[1].obj


def test_a_blob_that_stops_halfway_ends_the_connection() -> None:
    listener = _listener()
    feed(listener, _put(1, 500, b"123"), 50.0)
    assert listener.tick(50.0 + FRAME_TIMEOUT_S - 0.01) == []
    with pytest.raises(RemoteProtocolError, match="partial message"):
        listener.tick(50.0 + FRAME_TIMEOUT_S)


def test_trickled_blob_times_out_despite_other_traffic() -> None:
    listener = _listener()
    feed(listener, _put(1, 500, b"123"), 50.0)
    for now in range(55, 110, 5):
        assert listener.tick(now) == []
        feed(listener, framed(DATA, 1, piece=b"4") + framed(Cancel(), 5), now)
    assert listener.deadline() == 50.0 + MESSAGE_TIMEOUT_S
    with pytest.raises(RemoteProtocolError, match=f"not fully received within {MESSAGE_TIMEOUT_S} s"):
        listener.tick(50.0 + MESSAGE_TIMEOUT_S)


def test_idle_connection_has_no_deadline() -> None:
    pair = Pair()
    assert pair.dialer.deadline() == pair.listener.deadline() == float("inf")


# -- violations by the listener --------------------------------------------------------------------------------------


def _dialer_awaiting(*requests: Message) -> Connection:
    """Return a dialer that awaits responses on streams 1, 2, …"""
    pair = Pair()
    for request in requests:
        pair.send_request(request)
    pair.up()
    return pair.dialer


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (framed(Missing(), 7), "response on stream 7, which has no request"),
        (framed(Found(), 7, 5, b"123"), "response on stream 7, which has no request"),
        (framed(Missing(), 0), "response on stream 0, which has no request"),
        (framed(Missing(), 1) * 2, "response on stream 1, which has no request"),
        (framed(Found(), 1, 5, b"123") + framed(Missing(), 1), "Missing on stream 1, where a blob is still arriving"),
        (framed(Found(), 1, 5, b"123") + framed(DATA, 1, piece=b"456"), "6 bytes of a blob of 5"),
        (framed(Found(), 1, BLOB_BYTES_MAX + 1), "blob of"),
        (framed(Refused("leaving"), 0), "refused by the peer: 'leaving'"),
        (framed(Get(KEY), 1), "Get from the listening side"),
        (framed(Cancel(), 1), "Cancel from the listening side"),
        (framed(hello_of("x"), 0), "Hello from the listening side"),
    ],
    ids=error_id,
)
def test_unsolicited_response_is_rejected(data: bytes, reason: str) -> None:
    with pytest.raises(RemoteProtocolError, match=reason):
        feed(_dialer_awaiting(Get(KEY), Get(KEY)), data)


def test_response_of_unexpected_kind_is_delivered() -> None:
    """The caller validates the response, because the connection does not know which kind a request expects."""
    dialer = _dialer_awaiting(Get(KEY), GetState())
    state = State([Member("a", "b", "c", "d", 1)], [], [])
    assert feed(dialer, framed(state, 1)) == [ResponseReceived(1, state, memoryview(b""))]
    assert feed(dialer, framed(Refused("too busy"), 2)) == [ResponseReceived(2, Refused("too busy"), memoryview(b""))]


def test_oversized_concurrent_responses_are_rejected_before_allocation() -> None:
    dialer = _dialer_awaiting(Get(KEY), Get(KEY), Get(KEY))
    data = [framed(Found(), stream, BLOB_BYTES_MAX) for stream in (1, 2, 3)]
    with pytest.raises(RemoteProtocolError, match="bytes in flight"):
        feed(dialer, b"".join(data))


@pytest.mark.parametrize("factory", [_listener, lambda: _dialer_awaiting(Get(KEY))])
def test_garbage_after_handshake_raises_only_protocol_errors(factory: Callable[[], Connection]) -> None:
    rng = np.random.default_rng(3)
    kinds = [DATA, 1, 2, 3, 10, 11, 12, 17, 19, 31, 33, 77]
    heads = [b"\x90", b"\x91\xc4\x01a", b"\x91\x05", b"\x91\xa1a", msgspec.msgpack.encode([[], [], []]), b"\xc1", b""]
    for _ in range(400):
        connection = factory()
        try:
            for _ in range(8):
                data = framed(
                    int(rng.choice(kinds)),
                    int(rng.integers(0, 4)),
                    int(rng.choice([0, 0, 3, 5, 2**32 - 1])),
                    bytes(int(rng.integers(0, 6))),
                    heads[int(rng.integers(0, len(heads)))],
                )
                feed(connection, data)
        except RemoteProtocolError:
            connection.check()


def test_trickled_large_frame_times_out() -> None:
    listener = _listener()
    frame = framed(Put(0), 1, CHUNK_BYTES, bytes(CHUNK_BYTES))
    feed(listener, frame[:1000], 50.0)
    for step in range(1, 10):
        feed(listener, frame[999 + step : 1000 + step], 50.0 + step)
    assert listener.deadline() == 50.0 + FRAME_TIMEOUT_S
    with pytest.raises(RemoteProtocolError, match=f"made no progress within {FRAME_TIMEOUT_S} s"):
        listener.tick(50.0 + FRAME_TIMEOUT_S)


@pytest.mark.parametrize("cut", [16, 17, 18, 20, 1000, CHUNK_BYTES // 2, CHUNK_BYTES - 9000, CHUNK_BYTES + 10])
def test_cancel_within_large_frame_drops_only_that_response(cut: int) -> None:
    pair = Pair()
    large, small = pair.send_request(Get(KEY)), pair.send_request(Get(KEY))
    pair.up()
    data = framed(Found(), large, CHUNK_BYTES, blob_of(1, CHUNK_BYTES)) + framed(Found(), small, 5, b"small")
    assert feed(pair.dialer, data[:cut]) == []
    pair.dialer.cancel(large)
    assert feed(pair.dialer, data[cut:]) == [ResponseReceived(small, Found(), memoryview(b"small"))]
    assert pair.dialer._abandoned == set()
