import pytest
from edgecache.node.writes.attempts import WriteAttempts
from edgecache.node.writes.recent_requests import RecentRequests
from edgecache.protocol.fences import STAMPS_PER_S, Fence, FenceExpired
from edgecache.protocol.messages import Applied

from tests.factories import new_order


@pytest.mark.parametrize("deleted_by", [None, "owner"])
def test_write_finishes_although_each_try_outlasts_its_fence(deleted_by):
    order, requests = new_order(), RecentRequests()
    now = 1_800_000_000

    def send(request, name):
        nonlocal now
        fence = Fence(request, 0, (now + 2) * STAMPS_PER_S)
        attempts = WriteAttempts(order, requests, lambda: now, [name], fence, deleted_by)
        for write in attempts:
            now += 3
            attempts.observe(write, [Applied(0, now * STAMPS_PER_S)])
        return write.stamp

    for request, name in (1, b"a" * 64), (2, b"a" * 64), (1, b"b" * 64):
        with pytest.raises(FenceExpired):
            send(request, name)
    reported = order.clock
    assert send(1, b"a" * 64) > reported
