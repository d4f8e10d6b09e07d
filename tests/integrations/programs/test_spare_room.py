"""Training fills only the room that its node has to spare, and notices when that changes."""

import pytest
from edgecache.integrations.programs.spare_room import CHECK_INTERVAL_S, SpareRoom


def describe_node(**disk):
    """Return the statistics of a node whose memory is full."""
    empty = {"capacity_bytes": 10_000, "used_bytes": 0, "queued_bytes": 0, "evictions": 7}
    return {"capacity_bytes": 100, "used_bytes": 100, "tiers": {"disk": empty | disk}}


@pytest.mark.parametrize("writers", [1, 2, 8])
def test_writers_fill_a_node_together_with_few_checks(writers):
    rooms = [SpareRoom() for _ in range(writers)]
    used_bytes = 0
    checks = 0
    for room in rooms * 2000:
        if room.needs_check(0):
            room.record_check(0, describe_node(used_bytes=used_bytes))
            checks += 1
        if room.take(10):
            used_bytes += 10
    assert 9000 <= used_bytes <= 9000 + 10 * writers
    assert checks < 60


@pytest.mark.parametrize(
    "change", [None, {"used_bytes": 8995}, {"queued_bytes": 9500}, {"evictions": 8}, {"opening": 1}, {"degraded": 1}]
)
def test_periodic_check_notices_that_the_room_is_gone_or_back(change):
    room = SpareRoom()
    for number, stats in enumerate([describe_node(), change and describe_node(**change), describe_node()]):
        now = number * CHECK_INTERVAL_S
        assert room.needs_check(now)
        room.record_check(now, stats)
        assert room.take(10) == (number != 1)
        assert not room.needs_check(now + CHECK_INTERVAL_S / 2)
