"""No listing, export or search claims to be complete while it lacks an entry."""

import pytest
from edgecache.node.listing import cluster_lister
from edgecache.node.peers.known_members import KnownMembers
from edgecache.simulations.checkers.promises.listings import CONDITIONS, check_condition
from edgecache.simulations.world import InvariantViolation

from tests.seeds import soaked

OPERATIONS = "ls", "ls --camera", "export", "similar", "similar --camera"


@pytest.mark.parametrize("seed", [0, *soaked([1, 2, 3])])
@pytest.mark.parametrize("condition", CONDITIONS)
def test_result_has_every_entry_or_is_partial(condition, seed):
    events = check_condition(condition, seed)
    outcome = "partial" if condition.startswith("a stop and") else "complete"
    assert all(events[f"{outcome} {operation}"] for operation in OPERATIONS)
    if outcome == "complete":
        assert not any(events[f"partial {operation}"] for operation in OPERATIONS[:3])
    assert bool(events["write"]) == condition.startswith("overwrites")


@pytest.mark.soak
def test_listing_that_heeds_later_writes_is_caught(monkeypatch):
    snapshot = cluster_lister.Snapshot
    monkeypatch.setattr(cluster_lister, "Snapshot", lambda order, is_wanted: snapshot(order, lambda key: False))
    monkeypatch.setattr(snapshot, "freeze", lambda self, keys: None)
    with pytest.raises(InvariantViolation, match="a member that has responded"):
        check_condition("overwrites beside a slow member", 0)


@pytest.mark.parametrize("condition", ["a stop and a wiped disk", "a stop and a retirement"])
@pytest.mark.soak
def test_verdict_that_outlasts_a_loss_is_caught(condition, monkeypatch):
    monkeypatch.setattr(KnownMembers, "record_loss", lambda self: None)
    with pytest.raises(InvariantViolation, match="claims to be complete"):
        check_condition(condition, 0)


@pytest.mark.parametrize("seed", [980483645, 980483647])
def test_member_misses_a_stopped_device_as_soon_as_it_learns_of_a_retirement(seed):
    assert check_condition("a stop and a retirement", seed)["partial similar"]
