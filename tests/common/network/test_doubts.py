"""Tests that authentication failures caused by a key rotation are not reported."""

from __future__ import annotations

from edgecache.common.network.doubts import DOUBT_S, DOUBTS_MAX, Doubts

HOST, OTHER = "10.0.0.1", "10.0.0.2"


def test_handshake_retried_with_other_key_is_not_reported() -> None:
    doubts = Doubts()
    doubts.hung_up(0.0, HOST, "it hung up")
    doubts.hung_up(0.1, OTHER, "it hung up")
    doubts.shook_hands(HOST)
    assert doubts.strangers(DOUBT_S) == []
    assert doubts.strangers(0.1 + DOUBT_S) == [(OTHER, "it hung up")]
    assert not doubts.are_left


def test_unauthorized_process_on_member_host_is_reported() -> None:
    doubts = Doubts()
    doubts.hung_up(0.0, HOST, "a stranger")
    doubts.hung_up(0.1, HOST, "a member")
    doubts.shook_hands(HOST)
    doubts.did_not_open(0.2, (HOST, 9), "unsealed")
    doubts.opened(0.2, (HOST, 7441))
    assert doubts.strangers(10.0) == [(HOST, "a stranger"), (HOST, "unsealed")]


def test_sender_using_both_keys_is_not_reported() -> None:
    for times in ((0.0, 0.1), (0.1, 0.0)):
        doubts = Doubts()
        doubts.did_not_open(times[0], (HOST, 7441), "unsealed")
        doubts.opened(times[1], (HOST, 7441))
        assert doubts.strangers(10.0) == []
        doubts.did_not_open(20.0, (HOST, 7441), "unsealed")  # Another process now has the address.
        assert doubts.strangers(30.0) == [(HOST, "unsealed")]


def test_pending_failures_are_bounded() -> None:
    doubts = Doubts()
    for number in range(10 * DOUBTS_MAX):
        doubts.did_not_open(0.0, (HOST, number), "unsealed")
    assert len(doubts.strangers(10.0)) == DOUBTS_MAX
