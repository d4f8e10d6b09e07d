"""Random histories keep the write guarantees, and the checker notices when they do not."""

import asyncio
import functools
from unittest.mock import AsyncMock

import pytest
from edgecache.node.encoders.invalidator import Invalidator
from edgecache.node.ordering.lineage import Lineage
from edgecache.node.ordering.stamp_clock import StampClock
from edgecache.node.ordering.tombstone_names import is_encoder_wide
from edgecache.node.ordering.write_order import WriteOrder
from edgecache.node.peers.write_sync import WriteSync
from edgecache.node.tiers import sweeps, tier
from edgecache.node.tiers.cloud.cloud_tier import CloudTier
from edgecache.node.tiers.disk import entry_table
from edgecache.node.tiers.disk.segments import SegmentFiles
from edgecache.node.tiers.lower_tier import LowerTier
from edgecache.node.validity.sweeper import Sweeper
from edgecache.node.writes import coordinator, deleter
from edgecache.node.writes.cloud_repair import CloudRepair
from edgecache.node.writes.local_writer import LocalWriter
from edgecache.node.writes.recent_requests import RecentRequests
from edgecache.protocol.fences import WriteClock
from edgecache.simulations.checkers.consistency import checker, client, workload
from edgecache.simulations.checkers.consistency.checker import check_history, is_any_outrun
from edgecache.simulations.checkers.consistency.history import History, RecordedWrite
from edgecache.simulations.checkers.consistency.injector import FaultInjector
from edgecache.simulations.checkers.consistency.other_site import SHARED_KEYS
from edgecache.simulations.checkers.consistency.workload import Workload
from edgecache.simulations.world import InvariantViolation

from tests.seeds import soaked


@pytest.mark.parametrize("seed", [pytest.param(49, marks=pytest.mark.smoke), *soaked([0, 1, 2, 3, 8, 9])])
def test_random_history_keeps_the_guarantees(seed):
    events = check_history(seed, rounds=2)
    assert min(events["ordered put"], events["ordered delete"], events["checked read"]) > 20
    assert events["batch"] > 5


@pytest.mark.parametrize("seed", [20, *soaked([2, 8, *range(10, 20), 21])])
def test_guarantees_hold_while_sweeps_are_slow(monkeypatch, seed):
    monkeypatch.setattr(tier, "SCAN_KEYS", 1)
    monkeypatch.setattr(entry_table, "SCAN_KEYS", 1)
    monkeypatch.setattr(sweeps, "SLICE_KEYS", 1)
    monkeypatch.setattr(sweeps, "PAUSE_S", 0.2)
    check_history(seed, rounds=2)


@functools.cache
def events_through(fault, seed):
    return check_history(seed, rounds=1, faults=[fault])


@pytest.mark.parametrize(
    "fault", ["move", *soaked(["burst", "pause", "full disk", "failing disk", "clock jump", "failing writes"])]
)
@pytest.mark.parametrize("seed", [12, *soaked([6])])
def test_guarantees_hold_through_each_fault(fault, seed):
    events = events_through(fault, seed)
    assert min(events[name] for name in (fault, "fill", "overtaken fill", "abandoned attempt")) > 0


def test_seed_determines_the_history():
    assert check_history(12, rounds=1, faults=["move"]) == events_through("move", 12)


def unstamped_version(*_, cls=coordinator.EntryVersion):
    return cls()


def drop_only_for_clears(self, name, drop=Sweeper.drop_superseded):
    return drop(self, name) if is_encoder_wide(name) else 0


def stop_load_after_a_violation(monkeypatch):
    """Only the first violation is raised, so any further sessions and the time to settle would be wasted."""
    generate = Workload.generate

    async def generate_until_violated(self):
        load = asyncio.ensure_future(generate(self))
        try:
            while not self.violations and not load.done():
                await asyncio.wait([load], timeout=1)
            monkeypatch.setattr(checker, "SETTLE_S", 0)
        finally:
            load.cancel()

    monkeypatch.setattr(Workload, "generate", generate_until_violated)


WRONG_VALUE = "divergence|stale read"


@pytest.mark.parametrize(
    ("owner", "name", "sabotage", "fault", "first_seed", "violation"),
    [
        (WriteSync, "merge", lambda *_: None, "partition", 90, WRONG_VALUE),
        (Sweeper, "distrust", lambda *_: None, "burst", 86, WRONG_VALUE),
        (Sweeper, "drop_superseded", drop_only_for_clears, "partition", 12, "stale read"),
        (SegmentFiles, "zero", lambda *_: None, "partition", 12, "not erased"),
        (coordinator, "EntryVersion", unstamped_version, "partition", 18, "lost write|stale read|outrun put"),
        (WriteClock, "fence", lambda *_, **__: None, "pause", 66, "stale read|lost write"),
        (RecentRequests, "find", lambda *_: {}, "clock jump", 12, "stale read|lost write"),
        (RecentRequests, "add_batch", lambda *_: None, "clock jump", 12, "stale read|lost write"),
        (LocalWriter, "is_written_after", lambda *_: False, "partition", 12, r"stale read.*\(fill"),
        (StampClock, "read", lambda clock, _: clock.latest, "burst", 12, "stale read|lost write"),
        (deleter, "has_saved", lambda _: True, "failing disk", 12, r"stale read.*after \(delete"),
        (WriteClock, "wait_s", lambda *_: 0.0, "failing writes", 12, "runaway clock"),
        (WriteOrder, "was_put", lambda *_: False, "clock jump", 0, "outrun put"),
        (Lineage, "concerns", lambda *_, **__: True, "move", 38, "lost write"),
    ],
)
@pytest.mark.soak
def test_checker_notices_a_broken_mechanism(monkeypatch, owner, name, sabotage, fault, first_seed, violation):
    """`first_seed` finds the fault today. The later seeds keep the test valid when a change alters the histories.

    Seeds with three devices and large memory tiers run fastest.
    """
    monkeypatch.setattr(owner, name, sabotage)
    monkeypatch.setattr(workload, "FRAMES_SHARE", 0)  # Frames take long, and reveal none of these faults sooner.
    if owner in (WriteClock, RecentRequests):  # Only a retry needs these.
        monkeypatch.setattr(client, "LOST_RESPONSES", 0.3)
    stop_load_after_a_violation(monkeypatch)
    with pytest.raises(InvariantViolation, match=violation):
        [check_history(seed, rounds=1, faults=[fault]) for seed in range(first_seed, first_seed + 40, 2)]


def test_crash_between_a_tombstone_and_its_durable_value_is_a_lost_write(monkeypatch):
    monkeypatch.setattr(LocalWriter, "write_ahead", AsyncMock())
    with pytest.raises(InvariantViolation, match="nor any of the durable puts after it"):
        [check_history(seed, rounds=1, faults=["full restart"]) for seed in range(4, 24, 2)]


def delete_what_predates_a_clear(self, tier, is_servable, init=LowerTier.__init__, **options):
    if isinstance(tier, CloudTier):
        options.update(lowest_stamp=lambda key: 0, on_rejected=lambda payload: tier.remove(payload.key.packed))
    init(self, tier, is_servable, **options)


async def purge_outdated_versions(self, *arguments, invalidate=Invalidator.invalidate, **options):
    result = await invalidate(self, *arguments, **options)
    known = self._versions.registry.known()
    self._cloud.remove_encoders(each for each in known if not self._versions.table.is_current(each))
    return result


def repeat_each_clear(self, cloud, store, validity, *arguments, init=CloudRepair.__init__, **options):
    def repeat(name):
        if is_encoder_wide(name):
            validity.order.is_in_cloud = lambda *_: False
            validity.order.outbox.add([(name, validity.order.tombstones.get(name))])

    init(self, cloud, store, validity, *arguments, **options)
    cloud.cancellation_listeners.append(repeat)


@pytest.mark.parametrize(
    ("owner", "name", "sabotage", "violation"),
    [
        (LowerTier, "__init__", delete_what_predates_a_clear, "removed upload.* of shared"),
        (Invalidator, "invalidate", purge_outdated_versions, "removed upload.* of outdated"),
        (CloudRepair, "__init__", repeat_each_clear, "removed upload.* of shared"),
        (WriteOrder, "finished_clear", lambda *_: 0, "hidden upload"),
    ],
)
@pytest.mark.soak
def test_checker_notices_harm_to_another_site(monkeypatch, owner, name, sabotage, violation):
    monkeypatch.setattr(owner, name, sabotage)
    with pytest.raises(InvariantViolation, match=violation):
        check_history(13, rounds=1, faults=[])


def test_uploads_of_another_site_stay():
    assert check_history(13, rounds=1, faults=[])["upload of another site"] > 1


def test_another_site_uploads_only_after_a_clear_that_has_arrived(monkeypatch):
    clear, lost = Workload.clear, []

    async def lose_the_first(self, keys, **options):
        if lost:
            return await clear(self, keys, **options)
        lost.append(keys)
        return False

    monkeypatch.setattr(Workload, "clear", lose_the_first)
    assert check_history(13, rounds=1, faults=[])["upload of another site"] > 1
    assert lost == [SHARED_KEYS]


@pytest.mark.soak
@pytest.mark.parametrize("seed", [23, 47])  # Both have small tables and a cloud.
def test_history_in_which_all_disks_fail_during_an_overflow(monkeypatch, seed):
    monkeypatch.setattr(FaultInjector, "choose_devices", lambda self, name: self.staying())
    assert check_history(seed, rounds=1, faults=["failing disk"])["failing disk"]


@pytest.fixture
def replay(monkeypatch):
    """Run a seed with the faults and sessions that it drew in 0.12.0, so that it still plays the same scenario."""
    monkeypatch.setattr(workload, "CORRECTIONS_SHARE", 0)
    return functools.partial(check_history, faults=[fault for fault in checker.FAULTS if fault != "failing writes"])


@pytest.mark.soak
def test_history_with_a_congested_link_and_small_tables_has_no_stale_read(replay):
    assert replay(819057009)["checked read"]


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_write_that_a_slow_link_delays_for_a_whole_table_counts_as_missed(replay):
    # Depending on what its power cut loses, this history may skip the check of another site's upload.
    assert replay(61914623)["device that distrusted its data"]


@pytest.mark.soak
def test_write_that_is_outrun_while_a_fault_slows_its_link_counts_as_missed(replay):
    assert replay(752084744)["device that distrusted its data"]


@pytest.mark.soak
def test_distrust_for_a_put_that_a_fork_may_hide_counts_like_any_other():
    assert check_history(333329928)["device that distrusted its data"]


@pytest.mark.parametrize(("count", "is_outrun"), [(6, False), (7, True)])
def test_write_is_outrun_only_by_more_than_a_quarter_of_the_table(count, is_outrun):
    slow = RecordedWrite(1, 0, started_at=0, acknowledged_at=5)
    inside = [RecordedWrite(2, 0, started_at=1, acknowledged_at=2)] * count
    later = [RecordedWrite(3, 0, started_at=6, acknowledged_at=7)] * 30
    assert is_any_outrun([slow, *inside, *later]) == is_outrun


@pytest.mark.parametrize("change", [None, "is held", "is deleted", "is not filled"])
def test_bucket_may_keep_only_a_last_put_that_was_lost_and_filled(change):
    put = RecordedWrite(1, 0, 0.0, 1.0, applied_at=1.0, witnesses={0}, replicas={0} if change == "is held" else set())
    history = History()
    history.writes += [put, RecordedWrite(2, 0, 9.0, 9.0, is_fill=True)]
    if change == "is deleted":
        history.writes.append(RecordedWrite(None, 0, 4.0, 5.0, applied_at=5.0, witnesses={0}))
    assert history.find_lost_puts([None] if change == "is not filled" else [2]) == (set() if change else {1})


def test_old_discards_of_a_visitor_cost_no_entry_when_a_new_writer_appears():
    assert check_history(56161120, 3)["check of a settled key"]
