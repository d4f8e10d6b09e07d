"""Tests for tracking the previous key of each stream."""

from __future__ import annotations

from edgecache.node.peers import stream_predecessors as module
from edgecache.node.peers.stream_predecessors import StreamPredecessors

A, B, C = (letter * 32 + b"e" * 32 for letter in (b"a", b"b", b"c"))
OTHER = b"d" * 32 + b"f" * 32


def test_previous_key_is_tracked_per_stream() -> None:
    streams = StreamPredecessors()
    for stream, key in (("left", A), ("right", C), ("left", B)):
        streams.record_request(stream, key)
    assert (streams.previous_key(A), streams.previous_key(B), streams.previous_key(C)) == (None, A, None)


def test_repeated_key_or_other_encoder_is_not_a_predecessor() -> None:
    streams = StreamPredecessors()
    for key in (A, OTHER, B, B):
        streams.record_request("left", key)
    assert (streams.previous_key(OTHER), streams.previous_key(B)) == (None, None)


def test_predecessors_are_bounded() -> None:
    streams = StreamPredecessors()
    for number in range(3000):
        for letter in (b"a", b"b"):
            streams.record_request(f"stream {number}", b"%s%031d" % (letter, number) + b"e" * 32)
    assert len(streams._latest_keys) == module.STREAMS_MAX
    assert len(streams._predecessors) == module.PREDECESSORS_MAX
    assert streams.previous_key(b"b%031d" % 2999 + b"e" * 32) == b"a%031d" % 2999 + b"e" * 32
