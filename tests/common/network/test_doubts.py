"""common/network/doubts.py: a member whose key is being changed is no stranger."""

from __future__ import annotations

from edgecache.common.network.doubts import DOUBT_S, DOUBTS_MAX, Doubts

HOST, OTHER = "10.0.0.1", "10.0.0.2"


def test_a_handshake_repeated_with_the_other_key_is_no_strangers() -> None:
    doubts = Doubts()
    doubts.hung_up(0.0, HOST, "it hung up")
    doubts.hung_up(0.1, OTHER, "it hung up")
    doubts.shook_hands(HOST)
    assert doubts.strangers(DOUBT_S) == []
    assert doubts.strangers(0.1 + DOUBT_S) == [(OTHER, "it hung up")]
    assert not doubts.are_left


def test_a_stranger_on_a_members_machine_is_still_reported() -> None:
    doubts = Doubts()
    doubts.hung_up(0.0, HOST, "a stranger")
    doubts.hung_up(0.1, HOST, "a member")
    doubts.shook_hands(HOST)
    doubts.did_not_open(0.2, (HOST, 9), "unsealed")
    doubts.opened(0.2, (HOST, 7441))
    assert doubts.strangers(10.0) == [(HOST, "a stranger"), (HOST, "unsealed")]


def test_a_sender_that_seals_with_both_keys_is_a_member() -> None:
    for times in ((0.0, 0.1), (0.1, 0.0)):
        doubts = Doubts()
        doubts.did_not_open(times[0], (HOST, 7441), "unsealed")
        doubts.opened(times[1], (HOST, 7441))
        assert doubts.strangers(10.0) == []
        doubts.did_not_open(20.0, (HOST, 7441), "unsealed")  # another process has its address now
        assert doubts.strangers(30.0) == [(HOST, "unsealed")]


def test_a_flood_leaves_a_bounded_number_of_doubts() -> None:
    doubts = Doubts()
    for number in range(10 * DOUBTS_MAX):
        doubts.did_not_open(0.0, (HOST, number), "unsealed")
    assert len(doubts.strangers(10.0)) == DOUBTS_MAX
