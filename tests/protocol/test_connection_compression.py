"""Compression negotiation on a connection."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.protocol.connection import Connection, Event, RequestReceived, ResponseReceived
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.messages import ZSTD, Done, Found, Pace, Put

from tests.protocol.pairs import Pair, drain, feed, framed, hello_with_capabilities

# -- compression ---------------------------------------------------------------------------------------------------


def _feed_slowly(connection: Connection, wire: bytes, bytes_per_s: float, started: float) -> list[Event]:
    events, at = [], 0
    while at < len(wire):
        piece = wire[at : at + 4096]
        at += len(piece)
        events += feed(connection, piece, started + at / bytes_per_s)
    return events


@pytest.mark.parametrize("capabilities", [ZSTD, ZSTD | 64])
def test_slow_link_is_compressed_in_both_directions(capabilities: int) -> None:
    pair = Pair(are_open=False, capabilities=capabilities)
    pair.up()
    pair.down()
    payload = np.random.default_rng(0).integers(0, 32, 150_000, np.uint8).tobytes()
    sizes = []
    for now in range(4):
        stream = pair.send_request(Put(0), deadline=99.0, blob=payload)
        wire = drain(pair.dialer)
        assert _feed_slowly(pair.listener, wire, 1e6, now) == [RequestReceived(stream, Put(0), memoryview(payload))]
        pair.listener.send_response(stream, Found(), (payload,), len(payload))
        response = drain(pair.listener)
        assert _feed_slowly(pair.dialer, response, 1e6, now + 0.5) == [
            ResponseReceived(stream, Found(), memoryview(payload))
        ]
        sizes.append((len(wire), len(response)))
    assert sizes[0][0] > len(payload)
    assert all(size < 0.7 * len(payload) for size in sizes[-1])


@pytest.mark.parametrize(("dialer_capabilities", "listener_capabilities"), [(ZSTD, 0), (0, ZSTD), (ZSTD, 64), (0, 0)])
def test_peer_without_zstd_gets_no_compressed_frames_or_bandwidth_reports(
    dialer_capabilities: int, listener_capabilities: int
) -> None:
    pair = Pair(are_open=False)
    pair.dialer = Connection(hello_with_capabilities("dialer", dialer_capabilities), 0.0, is_dialer=True)
    pair.listener = Connection(hello_with_capabilities("dialled", listener_capabilities), 0.0, is_dialer=False)
    pair.up()
    pair.down()
    payload = bytes(300_000)
    for now in range(3):
        stream = pair.send_request(Put(0), deadline=99.0, blob=payload)
        wire = drain(pair.dialer)
        assert len(wire) > len(payload)
        _feed_slowly(pair.listener, wire, 1e6, now)
        assert pair.listener.pending_bytes == 0
        pair.listener.send_response(stream, Done(1))
        pair.down(now + 0.5)


def test_bandwidth_report_from_peer_without_zstd_is_rejected() -> None:
    pair = Pair()
    with pytest.raises(RemoteProtocolError, match="Pace from the listening side"):
        feed(pair.dialer, framed(Pace(1)))
    with pytest.raises(RemoteProtocolError, match="Pace from the dialing side"):
        feed(pair.listener, framed(Pace(1)))
