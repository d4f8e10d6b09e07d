"""The promise checker passes on real nodes, and fails on nodes that break a promise."""

import functools
import re
from pathlib import Path

import pytest
from edgecache.node.discovery.dial_failures import DialFailures
from edgecache.node.lookup.encoding.encoder_queue import EncoderQueue
from edgecache.node.peers.reachability import Reachability
from edgecache.node.peers.replication.placement import Placement
from edgecache.node.peers.replication.repair_requester import RepairRequester
from edgecache.node.peers.work_sharing import worker_choice
from edgecache.node.tiers.cloud_access import CloudAccess
from edgecache.node.tiers.tier import Role
from edgecache.simulations.checkers.promises.checker import check_promises
from edgecache.simulations.checkers.promises.findings import Limit, Promise
from edgecache.simulations.world import InvariantViolation

from tests.seeds import soaked

events_of = functools.cache(check_promises)
replay = functools.partial(check_promises, has_rewrites=False)  # For the seeds that once found a rare coincidence.


@pytest.mark.parametrize(
    "seed",
    [pytest.param(2, marks=pytest.mark.smoke), *soaked([15, 17, 28, 43, 73, 95, 10102, 10127])],
)
def test_site_keeps_its_promises(seed):
    assert all(events_of(seed)[f"check of {promise}"] > 10 for promise in Promise)


def test_site_overwrites_relabels_and_exports():
    assert all(events_of(2)[event] > 10 for event in ("overwrite", "new sighting", "exported page"))


@pytest.mark.soak
@pytest.mark.parametrize("seed", [61914651, 191568550])
def test_site_that_once_broke_a_promise_keeps_it(seed):
    assert all(replay(seed)[f"check of {promise}"] > 10 for promise in Promise)


@pytest.mark.soak
def test_site_without_a_cloud_keeps_its_other_promises():
    assert all(events_of(10111)[f"check of {promise}"] > 10 for promise in Promise if promise is not Promise.DELIVERY)


@pytest.mark.soak
def test_reads_that_saturate_a_shared_channel_finish_in_time():
    assert replay(707496175)["check of progress"] > 10


def test_seed_determines_the_run():
    assert check_promises(2) == events_of(2)


@pytest.mark.parametrize("limit", Limit)
def test_every_excuse_is_a_known_limit(limit):
    page = (Path(__file__).parents[4] / "docs" / "known-limits.md").read_text()
    assert limit in " ".join(re.sub(r"\[|\]\([^)]*\)", "", page).lower().split())


def assert_caught(problem, faults, seed):
    """`seed` finds the problem today. The later seeds keep the test valid when a change alters the runs."""
    with pytest.raises(InvariantViolation, match=rf"{problem}.*\(seed \d+\)"):
        [check_promises(each, 1, faults) for each in range(seed, seed + 20)]


@pytest.mark.soak
def test_copies_that_displace_replicas_break_retention(monkeypatch):
    monkeypatch.setattr(Placement, "role_of", lambda self, key: Role.REPLICA)
    assert_caught("retention: ", [], seed=0)


@pytest.mark.soak
def test_unrepaired_disk_breaks_retention(monkeypatch):
    monkeypatch.setattr(RepairRequester, "poll", lambda self: False)
    assert_caught("retention: .* is on 1 of 2 disks", ["failing disk"], seed=0)


@pytest.mark.soak
def test_dropped_uploads_break_delivery(monkeypatch):
    monkeypatch.setattr(CloudAccess, "add_fill", lambda *arguments, **options: None)
    assert_caught("delivery: .* is not in the bucket", [], seed=3)


@pytest.mark.soak
def test_waiting_for_a_stalled_encoder_breaks_progress(monkeypatch):
    monkeypatch.setattr(worker_choice, "late_at", lambda *arguments: float("inf"))
    monkeypatch.setattr(EncoderQueue, "stalled_s", 0.0)
    assert_caught("progress: .* took over 30 s", ["stalled encoder"], seed=3)


@pytest.mark.soak
def test_unreported_fault_breaks_honesty(monkeypatch):
    monkeypatch.setattr(DialFailures, "record", lambda *arguments, **options: False)
    assert_caught("honesty: .* does not report the cut pair", ["cut pair"], seed=39)


@pytest.mark.soak
def test_issue_that_outlasts_its_fault_breaks_honesty(monkeypatch):
    def stay_unreachable(self, node, forget=DialFailures.forget):
        unreachable = dict(self.unreachable)
        forget(self, node)
        self.unreachable.update(unreachable)

    monkeypatch.setattr(DialFailures, "forget", stay_unreachable)
    assert_caught("honesty: .* has no fault, but reports", ["cut pair"], seed=3)


@pytest.mark.soak
def test_listing_that_hides_an_absence_breaks_honesty(monkeypatch):
    monkeypatch.setattr(Reachability, "unlistable", lambda self: {})
    monkeypatch.setattr(Reachability, "miss_error", lambda self: None)
    assert_caught("honesty: .* claims to be complete", ["partition"], seed=3)


@pytest.mark.soak
@pytest.mark.parametrize("seed", [225437857, 225437860], ids=["torn record", "eviction after a suspend"])
def test_replica_that_no_member_misses_is_restored(seed):
    assert replay(seed, 3)["check of retention"] > 10
