"""The scenario on full disks passes on real nodes, and fails on nodes that lose files or hide the loss."""

import pytest
from edgecache.node.indexed_files.loss_detector import LossDetector
from edgecache.node.indexed_files.retention import RetentionRules
from edgecache.node.tiers.tier import Need
from edgecache.simulations.checkers.promises.full_disks import check_full_disks
from edgecache.simulations.world import InvariantViolation

from tests.seeds import soaked

SMALL_SITE = 3  # Its disks are all small, so it is the quickest to fill.


@pytest.mark.parametrize("seed", [SMALL_SITE, *soaked(range(3))])
def test_site_keeps_its_files_and_reports_those_that_do_not_fit(seed):
    events = check_full_disks(seed, rounds=1)
    assert min(events["check of retention"], events["check of honesty"]) > 10
    assert events["lost file"] > 0


@pytest.mark.soak
@pytest.mark.parametrize("seed", [83622700, 83622714], ids=["unsynced label", "recent writes"])
def test_documented_limits_are_excused(seed):
    assert check_full_disks(seed)["check of retention"] > 10


@pytest.mark.soak
def test_frames_that_displace_files_break_retention(monkeypatch):
    monkeypatch.setattr(RetentionRules, "need_of", lambda self, key, is_protected: Need.NONE)
    with pytest.raises(InvariantViolation, match=r"retention: entry .* is lost"):
        check_full_disks(SMALL_SITE, 1, faults=[])


@pytest.mark.soak
def test_unreported_loss_breaks_honesty(monkeypatch):
    async def confirm_nothing(self):
        return True

    monkeypatch.setattr(LossDetector, "confirm_suspects", confirm_nothing)
    with pytest.raises(InvariantViolation, match=r"honesty: .* does not report the lost file"):
        check_full_disks(SMALL_SITE, 0, faults=[])
