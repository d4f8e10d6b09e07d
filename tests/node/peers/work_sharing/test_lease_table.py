"""Tests for granting, releasing and expiring encode leases."""

from __future__ import annotations

import pytest
from edgecache.node.peers.peers import LeaseBusy, LeaseGrant
from edgecache.node.peers.work_sharing import lease_table as limits
from edgecache.node.peers.work_sharing.lease_table import (
    IDLE_S_MAX,
    LEASE_FACTOR,
    LEASE_S_MAX,
    LEASE_S_MIN,
    LeaseTable,
    lock_name,
)
from hypothesis import given
from hypothesis import strategies as st

KEY, OTHER = b"k" * 64, b"o" * 64


def test_the_first_claimant_gets_the_lease_and_others_an_expected_time() -> None:
    leases = LeaseTable()
    assert leases.claim(0.0, KEY, "a", 0.1) == LeaseGrant(LEASE_FACTOR * 0.1)
    assert leases.claim(0.0, KEY, "b", 0.1) == LeaseBusy(0.1)
    waiting = leases.claim(0.04, KEY, "c", 0.1)
    assert isinstance(waiting, LeaseBusy)
    assert waiting.expected_s == pytest.approx(0.06)
    assert isinstance(leases.claim(0.0, OTHER, "b", 0.1), LeaseGrant)


def test_an_expired_lease_goes_to_the_next_claimant() -> None:
    leases = LeaseTable()
    leases.claim(0.0, KEY, "a", 0.1)
    assert isinstance(leases.claim(0.29, KEY, "b", 0.1), LeaseBusy)
    assert isinstance(leases.claim(0.31, KEY, "b", 0.1), LeaseGrant)
    assert isinstance(leases.claim(0.31, KEY, "a", 0.1), LeaseBusy)


def test_overdue_holder_is_expected_to_need_its_delay_again() -> None:
    leases = LeaseTable()
    leases.claim(0.0, KEY, "a", 0.1)
    status = leases.status(0.13, KEY)
    assert status is not None
    assert status.expected_s == pytest.approx(0.03)
    status = leases.status(0.29, KEY)
    assert status is not None
    assert status.expected_s == pytest.approx(0.01)  # no longer than the lease


def test_revoke_all_affects_only_that_holder() -> None:
    leases = LeaseTable()
    leases.claim(0.0, KEY, "a", 0.1)
    leases.claim(0.0, OTHER, "b", 0.1)
    assert leases.revoke_all("c") == []
    assert leases.revoke_all("a") == [KEY]
    assert isinstance(leases.claim(0.0, KEY, "c", 0.1), LeaseGrant)
    assert leases.status(0.0, OTHER) is not None


def test_only_holder_can_release_lease() -> None:
    leases = LeaseTable()
    leases.claim(0.0, KEY, "a", 0.1)
    assert not leases.release(0, KEY, "b")
    assert leases.release(0, KEY, "a")
    assert not leases.release(0, KEY, "a")
    assert isinstance(leases.claim(0.0, KEY, "b", 0.1), LeaseGrant)


def test_completion_ends_lease() -> None:
    leases = LeaseTable()
    assert not leases.complete(KEY)
    leases.claim(0.0, KEY, "a", 0.1)
    assert leases.complete(KEY)
    assert leases.status(0.0, KEY) is None


def test_repeated_claim_keeps_lease() -> None:
    leases = LeaseTable()
    leases.claim(0.0, KEY, "a", 0.1)
    assert leases.claim(0.15, KEY, "a", 0.1) == LeaseGrant(LEASE_FACTOR * 0.1)
    assert isinstance(leases.claim(0.3, KEY, "b", 0.1), LeaseBusy)


def test_lease_duration_is_clamped() -> None:
    leases = LeaseTable()
    assert leases.claim(0.0, KEY, "a", 1e9) == LeaseGrant(LEASE_S_MAX)
    assert leases.claim(0.0, KEY, "b", 1.0) == LeaseBusy(LEASE_S_MAX)
    assert leases.claim(0.0, OTHER, "a", 0.0) == LeaseGrant(LEASE_S_MIN)


def test_a_full_table_drops_expired_leases_then_grants_unrecorded_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LEASES_MAX", 2)
    leases = LeaseTable()
    leases.claim(0.0, b"1", "a", 0.1)
    leases.claim(0.1, b"2", "a", 0.1)
    assert leases.claim(0.1, b"3", "a", 0.1) == LeaseGrant(0.0)
    assert len(leases) == 2
    assert leases.claim(0.31, b"3", "a", 0.1) == LeaseGrant(LEASE_FACTOR * 0.1)
    assert len(leases) == 2


_Steps = st.lists(
    st.tuples(st.sampled_from(["claim", "made", "gone", "wait"]), st.sampled_from("kl"), st.sampled_from("abc")),
    max_size=60,
)


@given(_Steps)
def test_at_most_one_node_has_a_lease_at_any_time(steps: list[tuple[str, str, str]]) -> None:
    leases, now = LeaseTable(), 0.0
    model: dict[bytes, tuple[str, float]] = {}  # Each key's holder and expiry time.
    for step, key_text, node in steps:
        key = key_text.encode()
        if step == "claim":
            result = leases.claim(now, key, node, 0.1)
            holder, until = model.get(key, (node, now))
            assert isinstance(result, LeaseGrant) == (holder == node or now >= until)
            if isinstance(result, LeaseGrant):
                model[key] = (node, now + result.lease_s)
        elif step == "made":
            assert leases.complete(key) == (model.pop(key, None) is not None)
        elif step == "gone":
            freed = [key for key, (holder, _) in model.items() if holder == node]
            assert sorted(leases.revoke_all(node)) == sorted(freed)
            for key in freed:
                del model[key]
        else:
            now += 0.05


def test_lock_is_idle_since_its_release_but_not_since_its_expiry():
    leases, lock = LeaseTable(), lock_name(KEY)
    assert leases.claim(0, lock, "a", 1).idle_s == IDLE_S_MAX
    leases.release(1, lock, "a")
    assert leases.claim(3, lock, "b", 1).idle_s == 2
    assert leases.claim(100, lock, "a", 1).idle_s == 0
