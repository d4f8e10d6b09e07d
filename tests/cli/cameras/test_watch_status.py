"""The summary of `edgecache watch`."""

from types import SimpleNamespace

import pytest
from edgecache.cli.cameras.watch_status import Tally
from edgecache.client.video.frame_reuse.policy import ReuseStats


@pytest.mark.parametrize(
    ("reused", "summary"),
    [
        (0, "9 frames: 0 reused, 9 encoded"),
        (41, "50 frames: 41 reused, 9 encoded; the promise held in 3 of 4 checks"),
    ],
)
def test_checks_are_reported_only_if_frames_were_reused(reused, summary):
    tally = Tally("")
    tally.counts.update(reused=reused, encoded=9)
    tally.watch = SimpleNamespace(dropped=0, stats=ReuseStats(9 + reused, reused, checks=4, broken=1, limit=1.0))
    assert tally.summarize() == summary
