"""Random histories keep the write guarantees, and the checker notices when they do not."""

import pytest
from edgecache.node.ordering.history import History
from edgecache.node.ordering.stamp_clock import StampClock
from edgecache.node.peers.write_sync import WriteSync
from edgecache.node.tiers import sweeps, tier
from edgecache.node.tiers.disk import entry_table
from edgecache.node.tiers.disk.segments import SegmentFiles
from edgecache.node.validity.sweeper import Sweeper
from edgecache.node.writes import coordinator, deleter
from edgecache.node.writes.local_writer import LocalWriter
from edgecache.node.writes.recent_requests import RecentRequests
from edgecache.protocol.fences import WriteClock
from edgecache.simulations.consistency.checker import check_history
from edgecache.simulations.world import InvariantViolation

from tests.seeds import soaked


@pytest.mark.parametrize("seed", [1, 2, *soaked([0, 8, 9])])
def test_random_history_keeps_the_guarantees(seed):
    events = check_history(seed, rounds=2)
    assert min(events["ordered put"], events["ordered delete"], events["checked read"]) > 20
    assert events["batch"] > 5


@pytest.mark.parametrize("seed", [8, *soaked([2, *range(10, 22)])])
def test_guarantees_hold_while_sweeps_are_slow(monkeypatch, seed):
    monkeypatch.setattr(tier, "SCAN_KEYS", 1)
    monkeypatch.setattr(entry_table, "SCAN_KEYS", 1)
    monkeypatch.setattr(sweeps, "SLICE_KEYS", 1)
    monkeypatch.setattr(sweeps, "PAUSE_S", 0.2)
    check_history(seed, rounds=2)


@pytest.mark.parametrize("fault", ["pause", "burst", "full disk", "failing disk", "clock jump", "move"])
def test_guarantees_hold_through_each_fault(fault):
    events = check_history(6, rounds=1, faults=[fault])
    assert min(events[name] for name in (fault, "fill", "overtaken fill", "abandoned attempt")) > 0


def test_seed_determines_the_history():
    assert check_history(4, rounds=1) == check_history(4, rounds=1)


def unstamped_version(*_, cls=coordinator.EntryVersion):
    return cls()


WRONG_VALUE = "divergence|stale read"


@pytest.mark.parametrize(
    ("owner", "name", "sabotage", "fault", "first_seed", "violation"),
    [
        (WriteSync, "merge", lambda *_: None, "partition", 6, WRONG_VALUE),
        (Sweeper, "distrust", lambda *_: None, "partition", 62, WRONG_VALUE),
        (Sweeper, "_is_superseded", lambda *_: False, "partition", 0, "stale read"),
        (SegmentFiles, "zero", lambda *_: None, "partition", 0, "not erased"),
        (coordinator, "EntryVersion", unstamped_version, "partition", 0, "lost write|stale read"),
        (WriteClock, "fence", lambda *_: None, "pause", 8, "stale read|lost write"),
        (RecentRequests, "find", lambda *_: {}, "cloud outage", 8, "stale read|lost write"),
        (RecentRequests, "add_batch", lambda *_: None, "cloud outage", 0, "stale read|lost write"),
        (LocalWriter, "is_written_after", lambda *_: False, "partition", 0, r"stale read.*\(fill"),
        (StampClock, "read", lambda clock, _: clock.latest, "burst", 2, "stale read|lost write"),
        (deleter, "has_saved", lambda _: True, "failing disk", 12, r"stale read.*after \(delete"),
        (History, "concerns", lambda *_, **__: True, "move", 12, "lost write"),
    ],
)
def test_checker_notices_a_broken_mechanism(monkeypatch, owner, name, sabotage, fault, first_seed, violation):
    """`first_seed` finds the fault today. The later seeds keep the test valid when a change alters the histories."""
    monkeypatch.setattr(owner, name, sabotage)
    with pytest.raises(InvariantViolation, match=violation):
        [check_history(seed, rounds=1, faults=[fault]) for seed in range(first_seed, first_seed + 40, 2)]
