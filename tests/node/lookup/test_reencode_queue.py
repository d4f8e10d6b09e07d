"""Tests for the re-encode queue."""

from __future__ import annotations

import pytest
from edgecache.node.lookup import conversion_fallback as limits
from edgecache.node.lookup.conversion_fallback import ReencodeQueue
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

A, B, C, D, E, F = (
    FeatureKey(name * 32, EncoderIdentity.declared("mine", "2")) for name in (b"a", b"b", b"c", b"d", b"e", b"f")
)


def test_the_latest_requested_image_is_encoded_first() -> None:
    renewals = ReencodeQueue()
    for key in (A, B, C, B):
        renewals.add(key, b"image " + key.digest[:1])
    assert [renewals.pop_newest() for _ in range(4)] == [
        (B, b"image b"), (C, b"image c"), (A, b"image a"), None
    ]  # fmt: skip
    renewals.check()


def test_pop_removes_the_image() -> None:
    renewals = ReencodeQueue()
    renewals.add(A, b"image a")
    assert A in renewals
    assert renewals.pop(A) == b"image a"
    assert renewals.pop(A) is None
    assert renewals.pop_newest() is None
    renewals.check()


def test_queue_drops_the_oldest_images_at_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "IMAGES_MAX", 3)
    monkeypatch.setattr(limits, "BYTES_MAX", 20)
    renewals = ReencodeQueue()
    for key in (A, B, C, D):
        renewals.add(key, bytes(5))
    assert len(renewals) == 3
    assert A not in renewals
    renewals.add(E, bytes(11))
    assert [key in renewals for key in (B, C, D, E)] == [False, False, True, True]
    renewals.add(F, bytes(21))
    assert F not in renewals
    renewals.check()
