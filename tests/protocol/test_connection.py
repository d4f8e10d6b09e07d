"""The connection state machine between well-behaved peers."""

from __future__ import annotations

import struct

import pytest
from edgecache.protocol import connection as limits
from edgecache.protocol.connection import (
    ARRIVING_BYTES_MAX,
    BLOB_BYTES_MAX,
    STREAMS_MAX,
    Connection,
    Event,
    HandshakeCompleted,
    RequestCanceled,
    RequestReceived,
    ResponseReceived,
)
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.frames import CHUNK_BYTES
from edgecache.protocol.messages import ABORT, Done, Found, Get, Message, Missing, Ping, Put, Refused
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from tests.protocol.pairs import KEY, SIZES, Pair, blob_of, drain, feed, framed, hello_of, hello_with_capabilities
from tests.seeds import examples

# -- well-behaved peers --------------------------------------------------------------------------------------------


def test_each_side_learns_the_others_identity() -> None:
    pair = Pair(are_open=False)
    assert pair.dialer.peer is None
    assert pair.up() == [HandshakeCompleted(hello_of("dialer"))]
    assert pair.down() == [HandshakeCompleted(hello_of("dialled"))]
    assert pair.dialer.peer == hello_of("dialled")


def test_request_receives_its_response() -> None:
    pair = Pair()
    stream = pair.send_request(Get(KEY))
    assert pair.up() == [RequestReceived(stream, Get(KEY), memoryview(b""))]
    pair.listener.send_response(stream, Found(), (b"pay", b"load"), 7)
    assert pair.down() == [ResponseReceived(stream, Found(), memoryview(b"payload"))]
    assert pair.dialer.requests_in_flight == pair.listener.requests_in_flight == 0


def test_responses_may_arrive_out_of_order() -> None:
    pair = Pair()
    streams = [pair.send_request(Get(KEY)) for _ in range(5)]
    pair.up()
    for stream in (streams[3], streams[0], streams[4]):
        pair.listener.send_response(stream, Done(stream))
    empty = memoryview(b"")
    assert pair.down() == [ResponseReceived(stream, Done(stream), empty) for stream in (4, 1, 5)]
    assert pair.dialer.requests_in_flight == 2


def test_blobs_are_handed_out_read_only_and_outlive_the_buffer() -> None:
    pair = Pair()
    blobs = [blob_of(1, 500), blob_of(2, 500_000)]
    for blob in blobs:
        pair.send_request(Put(0), blob=blob)
    requests = [event for event in pair.up() if isinstance(event, RequestReceived)]
    for _ in range(50):
        pair.send_request(Ping(bytes(16), 0))
    pair.up()
    assert [bytes(event.blob) for event in requests] == blobs
    assert all(event.blob.readonly for event in requests)


def test_request_times_out_and_late_response_is_dropped() -> None:
    pair = Pair()
    late, later = pair.send_request(Get(KEY), 1.0), pair.send_request(Get(KEY), 2.0)
    pair.up()
    for stream in (late, later):
        pair.listener.send_response(stream, Found(), (blob_of(stream, 300_000),), 300_000)
    assert pair.dialer.deadline() == 1.0
    assert pair.dialer.tick(0.9) == []
    assert pair.dialer.tick(1.0) == [ResponseReceived(late, None, memoryview(b""))]
    assert pair.down() == [ResponseReceived(later, Found(), memoryview(blob_of(later, 300_000)))]
    assert pair.up() == []
    assert pair.send_request(Get(KEY)) == 3
    assert len(pair.up()) == 1


def test_a_cancelled_request_gets_no_event_and_its_stream_is_free_again() -> None:
    pair = Pair()
    stream = pair.send_request(Get(KEY))
    pair.up()
    pair.dialer.cancel(stream)
    pair.dialer.cancel(stream)
    assert pair.up() == [RequestCanceled(stream)]
    assert pair.listener.requests_in_flight == 0
    pair.listener.send_response(stream, Found())  # The request was canceled, so nothing is sent.
    assert pair.down() == []
    assert pair.dialer._abandoned == set()


def test_canceled_put_is_not_sent_if_still_queued() -> None:
    pair = Pair()
    stream = pair.send_request(Put(0), blob=blob_of(0, 500_000))
    pair.dialer.cancel(stream)
    assert drain(pair.dialer) == b""
    assert pair.dialer._abandoned == set()


def test_partly_sent_put_completes_after_cancel_and_response_is_dropped() -> None:
    pair = Pair()
    stream = pair.send_request(Put(0), blob=blob_of(0, 500_000))
    assert feed(pair.listener, drain(pair.dialer, 1)) == []
    pair.dialer.cancel(stream)
    (request,) = pair.up()
    assert isinstance(request, RequestReceived)
    pair.listener.send_response(request.stream, Done(1))
    assert pair.down() == []
    assert pair.dialer._abandoned == set()


def test_canceled_response_is_not_sent_if_still_queued() -> None:
    pair = Pair()
    stream = pair.send_request(Get(KEY))
    pair.up()
    pair.listener.send_response(stream, Found(), (blob_of(0, 500_000),), 500_000)
    pair.dialer.cancel(stream)
    pair.up()
    assert len(wire := drain(pair.listener)) < 100
    assert feed(pair.dialer, wire) == []
    assert pair.dialer._abandoned == set()


def test_cancel_frees_partial_response_buffer() -> None:
    pair = Pair()
    stream = pair.send_request(Get(KEY))
    pair.up()
    pair.listener.send_response(stream, Found(), (blob_of(0, 500_000),), 500_000)
    feed(pair.dialer, drain(pair.listener, 1))
    assert pair.dialer._arriving_bytes == 500_000
    pair.dialer.cancel(stream)
    assert pair.dialer._arriving_bytes == 0
    assert pair.up() == pair.down() == []
    assert pair.dialer._abandoned == set()


def test_cancel_aborts_partial_response_if_both_sides_support_it() -> None:
    pair = Pair(capabilities=ABORT)
    stream, other = pair.send_request(Get(KEY)), pair.send_request(Get(KEY))
    pair.up()
    for each in (stream, other):
        pair.listener.send_response(each, Found(), (blob_of(each, 5_000_000),), 5_000_000)
    feed(pair.dialer, drain(pair.listener, 3 * CHUNK_BYTES))
    pair.dialer.cancel(stream)
    pair.up()
    wire = drain(pair.listener)
    assert len(wire) < 5_000_000
    assert feed(pair.dialer, wire) == [ResponseReceived(other, Found(), memoryview(blob_of(other, 5_000_000)))]
    assert pair.dialer._abandoned == set()
    assert not pair.dialer._arriving
    assert pair.listener._writer._in_flight_bytes == pair.listener.pending_bytes == 0


def test_abort_without_cancel_is_rejected() -> None:
    pair = Pair(capabilities=ABORT)
    stream = pair.send_request(Get(KEY))
    pair.up()
    pair.listener.send_response(stream, Found(), (blob_of(0, 500_000),), 500_000)
    feed(pair.dialer, drain(pair.listener, 1))
    with pytest.raises(RemoteProtocolError, match=f"Refused on stream {stream}, where a blob is still arriving"):
        feed(pair.dialer, framed(Refused("no"), stream))


def test_timeout_reports_partial_response() -> None:
    pair = Pair()
    stream = pair.send_request(Get(KEY), deadline=1.0)
    pair.up()
    blob = blob_of(0, 900_000)
    pair.listener.send_response(stream, Found(7), (blob,), len(blob))
    wire = drain(pair.listener)
    feed(pair.dialer, wire[:200_000])
    (event,) = pair.dialer.tick(1.0)
    assert isinstance(event, ResponseReceived)
    assert (event.response, event.partial) == (None, Found(7))
    assert 190_000 < len(event.blob) < 200_000
    assert event.blob == blob[: len(event.blob)]
    assert feed(pair.dialer, wire[200_000:]) == []


def test_queued_read_survives_a_retransmission_at_the_start_of_its_response() -> None:
    pair = Pair()
    streams = [pair.send_request(Get(KEY), deadline=1.0) for _ in range(2)]
    pair.up()
    for stream in streams:
        pair.listener.send_response(stream, Found(), (bytes(30_000),), 30_000)
    assert len(feed(pair.dialer, drain(pair.listener)[:40_000], now=0.9)) == 1
    assert pair.dialer.tick(1.4) == []
    assert len(pair.dialer.tick(0.9 + limits.STALL_TIMEOUT_S)) == 1


def test_abandoned_streams_are_freed_by_their_responses() -> None:
    pair = Pair()
    for turn in range(5 * STREAMS_MAX):
        stream = pair.send_request(Get(KEY), deadline=turn + 0.5)
        if turn % 3:
            pair.up()
            pair.listener.send_response(stream, Missing())
        if turn % 2:
            pair.dialer.cancel(stream)
        else:
            assert pair.dialer.tick(turn + 0.5) == [ResponseReceived(stream, None, memoryview(b""))]
        if turn % 100 == 0:
            pair.up()
            pair.down()
    pair.up()
    pair.down()
    assert pair.dialer._abandoned == set()
    assert pair.dialer.requests_in_flight == pair.listener.requests_in_flight == 0


def test_in_flight_limit_applies_to_unresponsive_peer() -> None:
    pair = Pair()
    for _ in range(STREAMS_MAX):
        pair.send_request(Get(KEY), 1.0)
    assert pair.dialer.send_request(Get(KEY), 1.0) is None
    assert len(pair.dialer.tick(1.0)) == STREAMS_MAX
    assert pair.dialer.send_request(Get(KEY), 2.0) is None  # Late responses may still arrive.
    assert list(map(type, pair.up())) == [RequestReceived] * STREAMS_MAX + [RequestCanceled] * STREAMS_MAX
    assert pair.listener.requests_in_flight == 0
    assert pair.down() == []
    assert pair.dialer.send_request(Get(KEY), 2.0) is not None


def test_maximum_concurrent_requests_complete() -> None:
    pair = Pair(are_open=False)
    streams = [pair.send_request(Get(KEY)) for _ in range(STREAMS_MAX)]
    wire = drain(pair.dialer)
    (opened, *requests) = feed(pair.listener, wire)
    assert isinstance(opened, HandshakeCompleted)
    assert [event.stream for event in requests if isinstance(event, RequestReceived)] == streams
    for stream in streams:
        pair.listener.send_response(stream, Found(), (bytes(9000),), 9000)
    assert len(pair.down()) == 1 + STREAMS_MAX


def test_stream_ids_wrap_around_and_skip_those_in_use() -> None:
    pair = Pair()
    assert [pair.send_request(Get(KEY)) for _ in range(3)] == [1, 2, 3]
    pair.dialer.cancel(2)  # The stream stays reserved until its response arrives.
    pair.dialer._next_stream = 0xFFFFFFFF
    assert [pair.send_request(Get(KEY)) for _ in range(3)] == [0xFFFFFFFF, 4, 5]
    for event in pair.up():
        assert isinstance(event, RequestReceived) or event == RequestCanceled(2)
        pair.listener.send_response(event.stream, Done(event.stream % 1000))
    responses = {event.stream: event.response for event in pair.down() if isinstance(event, ResponseReceived)}
    assert responses == {stream: Done(stream % 1000) for stream in (1, 3, 0xFFFFFFFF, 4, 5)}


def test_sender_respects_receiver_buffer_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "ARRIVING_BYTES_MAX", 1_000_000)
    pair = Pair()
    for index in range(20):
        pair.send_request(Put(index), blob=blob_of(index, 400_000))
    requests = [event for event in pair.up() if isinstance(event, RequestReceived)]
    assert sorted(bytes(event.blob) for event in requests) == sorted(blob_of(index, 400_000) for index in range(20))
    for event in requests:
        pair.listener.send_response(event.stream, Found(), (event.blob,), len(event.blob))
    assert len(pair.down()) == 20


def test_the_limits_of_both_sides_agree() -> None:
    assert ARRIVING_BYTES_MAX >= BLOB_BYTES_MAX


class Conversation(RuleBasedStateMachine):
    """A dialer sends, cancels and times out requests. Responses arrive in any order and in arbitrary fragments."""

    capabilities = 0

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.dialer = Connection(hello_with_capabilities("dialer", self.capabilities), 0.0, is_dialer=True)
        self.listener = Connection(hello_with_capabilities("dialled", self.capabilities), 0.0, is_dialer=False)
        self.waiting: dict[int, int] = {}  # stream -> request number, on the dialer's side
        self.received: dict[int, int] = {}  # requests that the listener has yet to respond to
        self.request_blobs: dict[int, bytes] = {}  # stream -> the blob of its request
        self.response_blobs: dict[int, bytes] = {}  # stream -> the blob of its response
        self.wire: dict[Connection, bytearray] = {self.dialer: bytearray(), self.listener: bytearray()}  # by receiver

    @initialize(order=st.booleans())
    def handshake(self, order: bool) -> None:
        for connection in (self.dialer, self.listener) if order else (self.listener, self.dialer):
            self.transfer(connection, 2**30, 2**30)

    @rule(sizes=st.lists(SIZES, min_size=1, max_size=6), timeout_s=st.floats(-0.1, 3.0))
    def send_request(self, sizes: list[int], timeout_s: float) -> None:
        for size in sizes:
            number = len(self.request_blobs)
            blob = blob_of(number, size) if number % 2 else b""
            request: Message = Put(number) if number % 2 else Get(struct.pack("<Q", number))
            stream = self.dialer.send_request(request, self.now + timeout_s, (blob,) if blob else (), len(blob))
            assert stream is not None
            assert stream not in self.request_blobs
            self.waiting[stream] = number
            self.request_blobs[stream] = blob

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data: st.DataObject) -> None:
        stream = data.draw(st.sampled_from(sorted(self.waiting)))
        self.dialer.cancel(stream)
        del self.waiting[stream]

    @precondition(lambda self: self.dialer._arriving.keys() & self.waiting.keys())
    @rule()
    def cancel_partial_response(self) -> None:
        stream = min(self.dialer._arriving.keys() & self.waiting.keys())
        self.dialer.cancel(stream)
        del self.waiting[stream]

    @precondition(lambda self: self.received)
    @rule(data=st.data(), size=SIZES)
    def send_response(self, data: st.DataObject, size: int) -> None:
        stream = data.draw(st.sampled_from(sorted(self.received)))
        self.received.pop(stream)
        blob = self.response_blobs[stream] = blob_of(stream + 5, size)
        cut = size // 3
        self.listener.send_response(stream, Found(), (blob[:cut], blob[cut:]), size)

    @rule(
        to_dialer=st.booleans(),
        send_bytes=st.integers(1, 400_000),
        receive_bytes=st.sampled_from([1, 16, 17, 1000, 70_000, 2**30]),
    )
    def deliver(self, to_dialer: bool, send_bytes: int, receive_bytes: int) -> None:
        self.transfer(self.dialer if to_dialer else self.listener, send_bytes, receive_bytes)

    @rule(seconds=st.floats(0.0, 0.15))
    def wait(self, seconds: float) -> None:
        self.now += seconds
        for event in self.dialer.tick(self.now):
            assert isinstance(event, ResponseReceived)
            assert event.response is None
            del self.waiting[event.stream]
        assert self.listener.tick(self.now) == []
        assert self.dialer.deadline() > self.now

    def transfer(self, receiver: Connection, send_bytes: int, receive_bytes: int) -> None:
        """Move about `send_bytes` from the sender to the wire, then deliver up to `receive_bytes` to `receiver`."""
        wire = self.wire[receiver]
        wire += drain(self.listener if receiver is self.dialer else self.dialer, send_bytes)
        data = bytes(wire[:receive_bytes])
        del wire[:receive_bytes]
        for event in feed(receiver, data, self.now):
            self.handle_event(event)

    def handle_event(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            assert isinstance(event.request, Put | Get)
            assert bytes(event.blob) == self.request_blobs[event.stream]
            assert event.stream not in self.received
            self.received[event.stream] = event.stream
        elif isinstance(event, ResponseReceived):
            assert event.response == Found()
            assert bytes(event.blob) == self.response_blobs[event.stream]
            del self.waiting[event.stream]  # A response arrives exactly once, and never after cancellation.

    @invariant()
    def state_is_consistent(self) -> None:
        self.dialer.check()
        self.listener.check()
        assert self.dialer.requests_in_flight == len(self.waiting)

    def teardown(self) -> None:
        for _ in range(3):
            self.transfer(self.listener, 2**30, 2**30)
            for stream in self.received:
                self.response_blobs[stream] = b""
                self.listener.send_response(stream, Found())
            self.received.clear()
            self.transfer(self.dialer, 2**30, 2**30)
        assert not self.waiting
        assert not self.dialer._abandoned
        assert self.dialer.pending_bytes == self.listener.pending_bytes == 0
        assert self.dialer.requests_in_flight == self.listener.requests_in_flight == 0
        for connection in (self.dialer, self.listener):
            assert not connection._is_mid_message


class AbortingConversation(Conversation):
    """A conversation between peers that abort canceled responses."""

    capabilities = ABORT


@pytest.mark.slow
@pytest.mark.hypothesis
@pytest.mark.parametrize("conversation", [Conversation, AbortingConversation])
def test_every_request_completes_once_with_its_own_response(
    conversation: type[Conversation], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ARRIVING_BYTES_MAX", 1_500_000)
    run_state_machine_as_test(conversation, settings=settings(max_examples=examples(100), stateful_step_count=40))
