"""Receipts, by which a write outlasts its deadline while an upload advances."""

import pytest
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.messages import RECEIPTS, Done, Get, Ping, Put, Receipt

from tests.protocol.pairs import Pair, drain, feed, framed

STEP_S = 0.125
BLOB = bytes(1_000_000)


def expiries(pair, silent_from):
    """Trickle the dialer's output until `silent_from`, and return when each stream expires."""
    wire, expired = drain(pair.dialer), {}
    for step in range(200):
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
def test_only_writes_outlast_their_deadline_until_silence_or_their_limit(capabilities, silent_from, expires_at):
    pair = Pair(capabilities=capabilities)
    upload = pair.dialer.send_request(Put(0), 0.5, (BLOB,), len(BLOB), limit=20)
    behind = pair.dialer.send_request(Ping(b"", 0), 0.5, limit=20)
    read = pair.dialer.send_request(Get(bytes(64), 500), 0.5)
    assert expiries(pair, silent_from) == {upload: expires_at, behind: expires_at, read: 0.5}


def test_response_to_an_upload_extends_only_the_writes_that_were_already_waiting():
    pair = Pair(capabilities=RECEIPTS)
    first, waiting = (pair.dialer.send_request(Put(0), 0.5, (b"x",), 1, limit=20) for _ in range(2))
    pair.up()
    pair.listener.send_response(first, Done(1))
    pair.down()
    later = pair.dialer.send_request(Put(0), 0.5, (b"x",), 1, limit=20)
    assert expiries(pair, 0) == {waiting: 1, later: 0.5}


@pytest.mark.parametrize(("capabilities", "side"), [(0, "dialer"), (RECEIPTS, "listener")])
def test_unexpected_receipt_is_a_violation(capabilities, side):
    with pytest.raises(RemoteProtocolError, match="Receipt from"):
        feed(getattr(Pair(capabilities=capabilities), side), framed(Receipt()))
