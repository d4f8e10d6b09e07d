"""The scenario of popular entries passes on real nodes, and fails on nodes that keep their hits to themselves."""

import pytest
from edgecache.node.tiers.hit_log import HitLog
from edgecache.simulations.world import InvariantViolation

from tests.simulations.checkers.promises.popularity import POPULAR_ENTRIES, check_popularity


@pytest.mark.parametrize("seed", range(3), ids=["full reader", "roomy reader", "reader without a disk"])
def test_replicas_keep_the_entries_that_another_device_reads(seed):
    assert check_popularity(seed)["check of popularity"] >= POPULAR_ENTRIES


@pytest.mark.soak
def test_unreported_hits_break_retention(monkeypatch):
    monkeypatch.setattr(HitLog, "take_served", lambda self: [])
    with pytest.raises(InvariantViolation, match="has evicted the popular entry"):
        check_popularity(2)
