"""When the verdicts on departed members are reviewed, and with whom."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.peers.absence_review import DELAYS_S, INTERVAL_S, AbsenceReviewer
from edgecache.protocol import messages
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.node.discovery.helpers import membership_with


class Reviews:
    def __init__(self, *members, reply=None, is_reachable=True):
        self.times_s, now = [], asyncio.get_running_loop().time
        started, self.absent = now(), {}
        self.known = Mock(review=lambda: self.times_s.append(round(now() - started)), absent=lambda: self.absent)
        self.known.has_revocable_verdict.return_value = False
        connection = Mock(request=AsyncMock(return_value=reply)) if is_reachable else None
        self.connections = Mock(connect=AsyncMock(return_value=connection))
        self.reviewer = AbsenceReviewer(self.known, membership_with(*members), self.connections, random.Random(0))

    async def run_for(self, seconds):
        task = asyncio.ensure_future(self.reviewer.run())
        await asyncio.sleep(seconds)
        assert task.cancel()


@pytest.mark.parametrize("state", ["away", "replicated", "recopied"])
@in_virtual_time
async def test_departure_is_reviewed_with_backoff_and_then_for_as_long_as_the_verdict_may_change(state):
    reviews = Reviews()
    reviews.absent = {"b": "b"} if state == "away" else {}
    reviews.known.has_revocable_verdict.return_value = state == "replicated"
    later_s = [] if state == "recopied" else [sum(DELAYS_S) + INTERVAL_S]
    reviews.reviewer.record_departure()
    await reviews.run_for(2 * INTERVAL_S)
    assert reviews.times_s == [1, 3, 7, 15, *later_s]


@pytest.mark.parametrize("outcome", ["state", "other response", "no response", "unreachable"])
@in_virtual_time
async def test_review_adopts_the_verdicts_of_a_member_that_responds(outcome):
    replies = {"state": Mock(response=messages.State([], [], [], [], 0, ["verdict"])), "other response": Mock()}
    reviews = Reviews("c", reply=replies.get(outcome), is_reachable=outcome != "unreachable")
    reviews.reviewer.record_departure()
    await reviews.run_for(DELAYS_S[0] + 0.1)
    assert [call.args[0] for call in reviews.known.merge.call_args_list] == [["verdict"]] * (outcome == "state")
