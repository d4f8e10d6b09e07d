"""Which objects an expiry sweep reads."""

from edgecache.common.objectstore.base import ListedObject
from edgecache.node.tiers.cloud.expiry_sweep import SKEW_S_MAX, ExpirySweep, SweepMark


def test_sweep_reads_what_is_due_or_far_in_the_future_and_stops_before_what_has_not_expired():
    sweep = ExpirySweep(start := SweepMark(10, 0), 100, 200, lambda created_s: created_s < 50)
    times_s = [50, 150, 200 + SKEW_S_MAX - 1, 200 + SKEW_S_MAX + 1]
    assert [sweep.select(ListedObject("", 99, time_s)) for time_s in times_s] == [True, False, False, True]
    assert sweep.judge(ListedObject("", 99, times_s[-1]), 20)
    assert not sweep.judge(ListedObject("", 99, times_s[-1]), None)
    assert sweep.end == start
    assert not sweep.judge(ListedObject("", 99, 60), 60)
    assert sweep.end == start
