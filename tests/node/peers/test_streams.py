"""Tests for tracking the previous key of each stream."""

from __future__ import annotations

from edgecache.node.peers import streams as module
from edgecache.node.peers.streams import Streams

A, B, C = (letter * 32 + b"e" * 32 for letter in (b"a", b"b", b"c"))
OTHER = b"d" * 32 + b"f" * 32


def test_previous_key_is_tracked_per_stream() -> None:
    streams = Streams()
    for stream, key in (("left", A), ("right", C), ("left", B)):
        streams.asked(stream, key)
    assert (streams.before(A), streams.before(B), streams.before(C)) == (None, A, None)


def test_repeated_key_or_other_encoder_is_not_a_predecessor() -> None:
    streams = Streams()
    for key in (A, OTHER, B, B):
        streams.asked("left", key)
    assert (streams.before(OTHER), streams.before(B)) == (None, None)


def test_predecessors_are_bounded() -> None:
    streams = Streams()
    for number in range(3000):
        for letter in (b"a", b"b"):
            streams.asked(f"stream {number}", b"%s%031d" % (letter, number) + b"e" * 32)
    assert len(streams._last) == module.STREAMS_MAX
    assert len(streams._before) == module.ASKED_MAX
    assert streams.before(b"b%031d" % 2999 + b"e" * 32) == b"a%031d" % 2999 + b"e" * 32
