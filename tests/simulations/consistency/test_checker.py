"""Random histories keep the write guarantees, and the checker notices when they do not."""

import pytest
from edgecache.node.members.write_sync import WriteSync
from edgecache.node.store import sweeps, tier
from edgecache.node.store.disk import entry_table
from edgecache.node.store.disk.segments import SegmentFiles
from edgecache.node.validity.sweeper import Sweeper
from edgecache.node.writes import coordinator
from edgecache.simulations.consistency.checker import check_history
from edgecache.simulations.world import InvariantViolation


@pytest.mark.parametrize("seed", [0, 1, 2, 8, 9, 97, 443, 863])
def test_random_history_keeps_the_guarantees(seed):
    events = check_history(seed, rounds=2)
    assert min(events["ordered put"], events["ordered delete"], events["checked read"]) > 20


@pytest.mark.parametrize("seed", [2, 8, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(10, 22))])
def test_guarantees_hold_while_sweeps_are_slow(monkeypatch, seed):
    monkeypatch.setattr(tier, "SCAN_KEYS", 1)
    monkeypatch.setattr(entry_table, "SCAN_KEYS", 1)
    monkeypatch.setattr(sweeps, "SLICE_KEYS", 1)
    monkeypatch.setattr(sweeps, "PAUSE_S", 0.2)
    check_history(seed, rounds=2)


def test_seed_determines_the_history():
    assert check_history(5, rounds=1) == check_history(5, rounds=1)


@pytest.mark.parametrize(
    ("owner", "name", "sabotage", "seeds", "violation"),
    [
        (WriteSync, "merge", lambda *_: None, [0, 4], "divergence|stale read"),
        (Sweeper, "distrust", lambda *_: None, [2, 8, 14], "divergence|stale read"),
        (Sweeper, "_is_superseded", lambda *_: False, [0], "stale read"),
        (SegmentFiles, "zero", lambda *_: None, [0], "not erased"),
        (coordinator, "EntryVersion", lambda *_, cls=coordinator.EntryVersion: cls(), [0], "lost write|stale read"),
    ],
)
def test_checker_notices_a_broken_mechanism(monkeypatch, owner, name, sabotage, seeds, violation):
    monkeypatch.setattr(owner, name, sabotage)
    with pytest.raises(InvariantViolation, match=violation):
        [check_history(seed, faults=["partition"]) for seed in seeds]
