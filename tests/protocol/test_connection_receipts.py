"""Receipts, by which a request outlasts its deadline while an upload advances."""

import pytest
from edgecache.protocol.connection import MESSAGE_TIMEOUT_S
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.messages import RECEIPTS, Done, Found, Get, Ping, Put, Receipt

from tests.protocol.pairs import Pair, drain, feed, framed

STEP_S = 0.125
BLOB = bytes(1_000_000)


def expiries(pair, silent_from, steps=200):
    """Trickle the dialer's output until `silent_from`, and return when each stream expires."""
    wire, expired = drain(pair.dialer), {}
    for step in range(steps):
        now = step * STEP_S
        if now < silent_from:
            feed(pair.listener, wire[1000 * step : 1000 * (step + 1)], now)
            pair.down(now)
        expired |= {event.stream: now for event in pair.dialer.tick(now)}
        pair.dialer.check()
    return expired


@pytest.mark.parametrize(
    ("capabilities", "silent_from", "expires_at"),
    [(RECEIPTS, 0, 0.5), (RECEIPTS, 3.1, 4), (RECEIPTS, 99, 20), (0, 99, 0.5)],
)
def test_requests_outlast_their_deadline_until_silence_or_their_limit(capabilities, silent_from, expires_at):
    pair = Pair(capabilities=capabilities)
    upload = pair.dialer.send_request(Put(0), 0.5, (BLOB,), len(BLOB), limit=20)
    behind = pair.dialer.send_request(Ping(b"", 0), 0.5, limit=20)
    read = pair.dialer.send_request(Get(bytes(64), 500), 0.5, limit=0)
    assert expiries(pair, silent_from) == {upload: expires_at, behind: expires_at, read: 0.5}


def test_response_to_an_upload_extends_only_the_writes_that_were_already_waiting():
    pair = Pair(capabilities=RECEIPTS)
    first, waiting = (pair.dialer.send_request(Put(0), 0.5, (b"x",), 1, limit=20) for _ in range(2))
    pair.up()
    pair.listener.send_response(first, Done(1))
    pair.down()
    later = pair.dialer.send_request(Put(0), 0.5, (b"x",), 1, limit=20)
    assert expiries(pair, 0) == {waiting: 1, later: 0.5}


def test_upload_may_pause_for_its_timeout():
    pair = Pair(capabilities=RECEIPTS)
    upload = pair.dialer.send_request(Put(0), 2, (BLOB,), len(BLOB), silence_s=2)
    assert expiries(pair, 10.1) == {upload: 12}


def test_other_transfers_keep_a_stuck_request_alive_for_only_a_minute():
    pair = Pair(capabilities=RECEIPTS)
    stuck = pair.dialer.send_request(Ping(b"", 0), 0.5)
    pair.dialer.send_request(Put(0), 0.5, (BLOB,), len(BLOB))
    assert expiries(pair, 999, steps=900) == {stuck: 0.5 + MESSAGE_TIMEOUT_S}


def test_response_to_any_request_may_arrive_for_minutes():
    pair = Pair()
    stream = pair.dialer.send_request(Ping(b"", 0), 2, silence_s=2)
    pair.up()
    pair.listener.send_response(stream, Found(), (BLOB,), len(BLOB))
    wire, events = drain(pair.listener), []
    for now, start in enumerate(range(0, len(wire), 5000)):
        events += pair.dialer.tick(now)
        events += feed(pair.dialer, wire[start : start + 5000], now)
    assert [event.blob for event in events] == [BLOB]


@pytest.mark.parametrize(("capabilities", "side"), [(0, "dialer"), (RECEIPTS, "listener")])
def test_unexpected_receipt_is_a_violation(capabilities, side):
    with pytest.raises(RemoteProtocolError, match="Receipt from"):
        feed(getattr(Pair(capabilities=capabilities), side), framed(Receipt()))
