"""Tests that authentication failures caused by a key rotation are not reported."""

from __future__ import annotations

from edgecache.common.network.auth_failure_filter import GRACE_PERIOD_S, PENDING_MAX, AuthFailureFilter

HOST, OTHER = "10.0.0.1", "10.0.0.2"


def test_handshake_retried_with_other_key_is_not_reported() -> None:
    failures = AuthFailureFilter()
    failures.record_handshake_failure(0.0, HOST, "it hung up")
    failures.record_handshake_failure(0.1, OTHER, "it hung up")
    failures.record_handshake_success(HOST)
    assert failures.pop_unexplained(GRACE_PERIOD_S) == []
    assert failures.pop_unexplained(0.1 + GRACE_PERIOD_S) == [(OTHER, "it hung up")]
    assert not failures.has_pending


def test_unauthorized_process_on_member_host_is_reported() -> None:
    failures = AuthFailureFilter()
    failures.record_handshake_failure(0.0, HOST, "a stranger")
    failures.record_handshake_failure(0.1, HOST, "a member")
    failures.record_handshake_success(HOST)
    failures.record_datagram_failure(0.2, (HOST, 9), "unsealed")
    failures.record_datagram_success(0.2, (HOST, 7441))
    assert failures.pop_unexplained(10.0) == [(HOST, "a stranger"), (HOST, "unsealed")]


def test_sender_using_both_keys_is_not_reported() -> None:
    for times in ((0.0, 0.1), (0.1, 0.0)):
        failures = AuthFailureFilter()
        failures.record_datagram_failure(times[0], (HOST, 7441), "unsealed")
        failures.record_datagram_success(times[1], (HOST, 7441))
        assert failures.pop_unexplained(10.0) == []
        failures.record_datagram_failure(20.0, (HOST, 7441), "unsealed")  # Another process now has the address.
        assert failures.pop_unexplained(30.0) == [(HOST, "unsealed")]


def test_pending_failures_are_bounded() -> None:
    failures = AuthFailureFilter()
    for number in range(10 * PENDING_MAX):
        failures.record_datagram_failure(0.0, (HOST, number), "unsealed")
    assert len(failures.pop_unexplained(10.0)) == PENDING_MAX
