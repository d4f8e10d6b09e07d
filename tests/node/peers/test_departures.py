"""The verdict on a departed member, how it is revised, and what a user is told about it."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.common.discovery.address_book import AddressBook
from edgecache.node.directory.journal import Journal
from edgecache.node.peers.absence_review import DELAYS_S, INTERVAL_S, AbsenceReviewer
from edgecache.node.peers.known_members import KnownMembers
from edgecache.node.peers.reachability import Reachability
from edgecache.protocol import messages
from edgecache.protocol.datagrams import Gone
from edgecache.protocol.messages import SAFEKEEPING, Leave, Presence
from edgecache.simulations.machines.virtual_time import in_virtual_time
from msgspec.structs import replace

from tests.node.discovery.test_membership import get_member, membership_with

VERSION, OTHER_BOOTS_VERSION = Journal("1", bool).flush(), Journal("2", bool).flush()


class Departure:
    """The member `b` departs. This node has its key list at `version`."""

    def __init__(self, version=VERSION, *, leave=None, has_left=False, capabilities=0, is_covered=False):
        self.book, membership = AddressBook(None), membership_with("b")
        self.directory = Mock(last_version_of=lambda node: version, check_coverage=lambda *_: is_covered)
        self.known = KnownMembers(self.book, membership, self.directory, is_healthy=bool, now=float)
        (member := get_member(membership)).capabilities = capabilities
        self.known.record_arrival(member)
        membership.handle_dead(0.0, Gone("b", 0, has_left))
        self.known.record_departure(member, leave)

    @property
    def verdict(self):
        return self.book.get("b").presence, self.book.get("b").list_version


@pytest.mark.parametrize(
    ("circumstances", "verdict"),
    [
        ({}, (Presence.AWAY, VERSION)),
        ({"is_covered": True}, (Presence.REPLICATED, VERSION)),
        ({"is_covered": True, "version": OTHER_BOOTS_VERSION}, (Presence.AWAY, 0)),
        ({"leave": Leave(False, VERSION + 5)}, (Presence.AWAY, VERSION + 5)),
        ({"leave": Leave(True)}, (Presence.REPLICATED, 2**63 - 1)),
        ({"has_left": True}, (Presence.AWAY, VERSION)),
        ({"capabilities": SAFEKEEPING}, (Presence.AWAY, VERSION)),
        ({"has_left": True, "capabilities": SAFEKEEPING}, (Presence.AWAY, 0)),
    ],
)
def test_verdict_names_the_key_list_that_it_rests_on(circumstances, verdict):
    departure = Departure(**circumstances)
    assert departure.verdict == verdict
    assert departure.directory.forget_departed.called == (verdict[0] is Presence.REPLICATED)


def test_review_stops_missing_a_member_whose_entries_have_turned_up():
    departure = Departure()
    departure.directory.check_coverage = lambda *_: True
    departure.known.review()
    assert departure.known.absent() == {}


def test_only_a_later_verdict_is_adopted_and_it_keeps_the_known_name_and_address():
    departure = Departure()
    (absence,), before = departure.known.absences(), departure.book.get("b")
    departure.known.merge([replace(absence, presence=Presence.REPLICATED, list_version=VERSION - 1)])
    assert departure.book.get("b") == before
    departure.known.merge([replace(absence, name="other", peer_host="10.9.9.9", list_version=VERSION + 1)])
    assert departure.book.get("b") == replace(before, list_version=VERSION + 1)


class Reviews:
    def __init__(self, *members, reply=None, is_reachable=True):
        self.times_s, now = [], asyncio.get_running_loop().time
        started, self.absent = now(), {}
        self.known = Mock(review=lambda: self.times_s.append(round(now() - started)), absent=lambda: self.absent)
        connection = Mock(request=AsyncMock(return_value=reply)) if is_reachable else None
        self.connections = Mock(connect=AsyncMock(return_value=connection))
        self.reviewer = AbsenceReviewer(self.known, membership_with(*members), self.connections, random.Random(0))

    async def run_for(self, seconds):
        task = asyncio.ensure_future(self.reviewer.run())
        await asyncio.sleep(seconds)
        assert task.cancel()


@pytest.mark.parametrize(("is_away", "later_s"), [(False, []), (True, [sum(DELAYS_S) + INTERVAL_S])])
@in_virtual_time
async def test_departure_is_reviewed_with_backoff_and_then_for_as_long_as_a_member_is_away(is_away, later_s):
    reviews = Reviews()
    reviews.absent = {"b": "b"} if is_away else {}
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


def test_user_is_told_about_absent_and_outdated_members():
    roster = Mock(known=Mock(absent=lambda: {"1": "attic", "2": "cellar"}))
    roster.membership.refused.return_value, roster.membership.in_ring.return_value = {"2": "cellar"}, []
    persistence = Mock(storage_error=None, has_hidden_entries=False)
    reachability = Reachability("me", Mock(), roster, persistence, float, is_cloud=False)
    assert reachability.advise().startswith("Upgrade edgecache on cellar. ")
    assert "attic" in reachability.advise()
    away, too_old = map(str, reachability.issues(reported=()))
    assert ("attic may hold the only copy" in away, "cellar runs an unsupported release" in too_old) == (True, True)
