"""Tests for collecting the members' activity counters."""

from __future__ import annotations

import asyncio
from collections import Counter

from edgecache.node.peers.activity import PEERS_MAX, ActivityCollector
from edgecache.protocol.messages import Activity

BUSY = Activity("edgecache/tiny@1", 9, 7, 2, 2, 151_000, 0, 42)


class Members:
    """Stub peers. Those whose names start with "old" never respond."""

    def __init__(self) -> None:
        self.requests: Counter[str] = Counter()

    async def activity(self, node: str, timeout_s: float) -> Activity | None:
        self.requests[node] += 1
        await asyncio.sleep(0)
        return None if node.startswith("old") else BUSY


async def test_concurrent_dashboards_share_one_request_per_member() -> None:
    members, now = Members(), [0.0]
    activities = ActivityCollector(members, lambda: now[0])
    first, second = await asyncio.gather(*(activities.collect(["a", "old", "b"]) for _ in range(2)))
    assert first == second == {"a": BUSY, "b": BUSY}
    assert set(members.requests.values()) == {1}
    now[0] = 1.0
    assert await activities.collect(["a"]) == {"a": BUSY}
    assert members.requests["a"] == 2


async def test_canceled_caller_does_not_cancel_shared_fetch() -> None:
    activities = ActivityCollector(Members(), lambda: 0.0)
    closed, open_ = (asyncio.ensure_future(activities.collect(["a"])) for _ in range(2))
    await asyncio.sleep(0)
    closed.cancel()
    assert await open_ == {"a": BUSY}


async def test_queried_members_are_bounded() -> None:
    members = Members()
    await ActivityCollector(members, lambda: 0.0).collect([str(number) for number in range(2 * PEERS_MAX)])
    assert len(members.requests) == PEERS_MAX
