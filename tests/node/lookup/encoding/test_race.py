"""Whom a request with an image asks, how long it waits, and when it starts or cancels its own encode."""

import asyncio
import gc
from unittest.mock import Mock

import pytest
from edgecache.common.network.fetch_meter import Flow
from edgecache.node.lookup.encoding import race as module
from edgecache.node.lookup.encoding.race import BULK_ENCODE_S, CLAIMS_MAX, FIRST_ENCODE_S, EncodeRace, RaceState
from edgecache.node.lookup.results import FoundFeatures, LookupOptions, LookupScope, Request
from edgecache.node.lookup.tickets import Ticket
from edgecache.node.peers.peers import LeaseBusy, LeaseGrant, Reply
from edgecache.protocol.errors import EncoderUnavailable
from edgecache.protocol.features import Source
from edgecache.simulations.checkers.consistency.numbered import numbered_key, numbered_payload
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.spies import watch

PAYLOAD = numbered_payload(numbered_key(0), 0)
GRANT, BUSY = LeaseGrant(lease_s=2.0), LeaseBusy(expected_s=0.3)
ANY = LookupScope.ANY


class Race:
    """A request whose encode takes 1,000 ms and may wait 100 ms. Others respond in 10 ms, and are hedged after 20.

    The keyword arguments replace the attributes of the class. `run` returns the events with their times in ms.
    """

    owner, holders, listed, unsynced, stored_on = None, "", "", "", ""
    leases, delays_ms, scope = (), (), LookupScope.CLUSTER
    encode_s, fetch_s, peer_wait_s, cloud_miss_s = 1.0, 0.01, 0.1, 0.0
    round_trip_s = 0.01
    is_bulk = is_discarded = is_failing = delivers = advances = False
    source = Source.ENCODER

    def __init__(self, **changes):
        vars(self).update(changes)
        self.events, self.claimed_s, self._leases = [], [], list(self.leases)
        self.timeouts_s, self.canceled, self.last_wait_ended = {}, [], asyncio.Event()
        self._now = asyncio.get_running_loop().time
        self._started = self._now()

    def _note(self, event):
        self.events.append(f"{event} {1000 * (self._now() - self._started):.0f}")

    async def _ask(self, verb, node):
        self._note(f"{verb} {node}")
        try:
            await asyncio.sleep(dict(self.delays_ms).get(node, 10) / 1000)
        except asyncio.CancelledError:
            self.canceled.append(node)
            raise
        return PAYLOAD if node in self.stored_on else None

    async def _get(self, node, key, timeout_s):
        self.timeouts_s[node] = timeout_s
        return Reply(await self._ask("get", node))

    async def _has(self, node, keys, timeout_s):
        self.timeouts_s[node] = timeout_s
        return await self._ask("has", node)

    async def _cloud(self, *_, **__):
        return await self._ask("get", "cloud")

    async def _claim(self, node, key, encode_s, timeout_s):
        self.claimed_s.append(encode_s)
        return Reply(await self._ask("claim", node), lease=self._leases.pop(0) if self._leases else None)

    async def _wait(self, *_):
        await self._ask("wait for", "holder")
        if not self._leases:
            self.last_wait_ended.set()
        return PAYLOAD if self.delivers else None

    async def compute(self, state):
        self._note("encode")
        try:
            await asyncio.sleep(0.001 if self.is_failing else 1)
        except asyncio.CancelledError:
            self._note("cancel")
            raise
        if self.is_failing:
            raise EncoderUnavailable("broken")
        state.is_discarded = self.is_discarded
        state.mark_encoded()
        await asyncio.sleep(0.05)  # Replication.
        return FoundFeatures(PAYLOAD, self.source, "me")

    async def run(self):
        selector = Mock(me="m", get=self._get, has=self._has, is_available=lambda node: node != "x")
        selector.owner.return_value, selector.replicas_of.return_value = self.owner, self.holders
        selector.extra_holders.return_value, selector.unsynced_peers.return_value = self.listed, self.unsynced
        selector.peers.name = str
        selector.peers.flow.return_value = Flow()
        selector.backlog_s.return_value = 0.0
        selector.sort_by_cost = lambda nodes, key: nodes
        selector.costs = Mock(hedge_after_s=lambda *_: 0.02, recent_fetch_s=lambda *_: 0.0, entry_bytes=len)
        selector.peers.silence_s = lambda node: 1.1 if node == "z" else 0.01
        leases = Mock(acquire=self._claim, wait_for_payload=self._wait, abandon=lambda *_: self._note("release"))
        store = Mock(cloud=Mock(get=self._cloud, miss_latency_s=self.cloud_miss_s))
        costs = Mock(
            encode_s=lambda queued: self.encode_s,
            fetch_s=lambda node: self.fetch_s,
            fetch_wait_s=lambda queued: 0.1,
            peer_wait_s=lambda *_: self.peer_wait_s,
            responds_within=lambda node, wait_s: node == "n" or self.round_trip_s <= wait_s,
            cheaper_than_encoding=lambda now, nodes, key, queued: list(nodes),
        )
        options = LookupOptions(None, self.scope, ticket=Ticket(self.is_bulk))
        queue = Mock(costs=costs, stalled_s=0.0, stall_limit_s=9.0, has_advanced=lambda since: self.advances)
        state = RaceState(Request(PAYLOAD.key, options, started=self._started), b"image", queue, 0)
        race = EncodeRace(selector, leases, store, accepts=lambda *_, **__: True, name="me", now=self._now)
        found = await race.find_or_compute(state, self.compute)
        await asyncio.sleep(0.0001)
        self._note(f"{found.source} of {found.node}")
        await asyncio.sleep(10)
        return ", ".join(self.events)


@pytest.mark.parametrize(
    ("changes", "canceled"),
    [
        ({"holders": "ab", "stored_on": "b", "delays_ms": {"a": 500}}, "a"),
        ({"unsynced": "uv", "stored_on": "v", "delays_ms": {"u": 500}}, "u"),
        (
            {"owner": "o", "holders": "o", "leases": [LeaseBusy(expected_s=60)]} | {"delays_ms": {"holder": 5000}},
            "holder",
        ),
    ],
)
@in_virtual_time
async def test_request_that_has_lost_is_canceled(changes, canceled):
    await (race := Race(**changes)).run()
    assert race.canceled == [canceled]


@pytest.mark.parametrize(
    ("changes", "timeouts_s"),
    [
        ({"holders": "a", "unsynced": "u"}, {"a": 1.1, "u": 1.09}),
        ({"holders": "ab", "peer_wait_s": 0.3}, {"a": 1.1, "b": 1.29}),
        ({"holders": "a", "unsynced": "u", "encode_s": 0.05}, dict.fromkeys("au", module.REQUEST_TIMEOUT_MIN_S)),
    ],
)
@in_virtual_time
async def test_peer_has_until_the_local_encode_would_finish(changes, timeouts_s):
    await asyncio.sleep(100)
    await (race := Race(**changes)).run()
    assert race.timeouts_s == pytest.approx(timeouts_s)


@in_virtual_time
async def test_wait_for_a_holder_includes_the_round_trips_through_the_owner(monkeypatch):
    waits = watch(monkeypatch, module, "is_duplicate_faster")
    await Race(owner="o", holders="o", leases=[BUSY], delivers=True).run()
    assert waits.call_args.args[0] == pytest.approx(BUSY.expected_s + 2 * Race.fetch_s)


@in_virtual_time
async def test_other_sources_are_not_searched_after_the_lease_holder_has_failed():
    events = await Race(owner="m", holders="a", leases=[BUSY] * module.CLAIMS_MAX).run()
    assert ("encoder of me" in events, "get a" in events) == (True, False)


@in_virtual_time
async def test_hit_on_a_peer_starts_no_encode(monkeypatch):
    race = Race(holders="a", stored_on="a")
    encodes = watch(monkeypatch, race, "compute")
    await race.run()
    assert not encodes.called


CASES = {
    "nobody to ask": ({}, "encode 0, encoder of me 1050"),
    "replica": ({"holders": "xab", "stored_on": "b"}, "get a 0, get b 10, peer of b 20"),
    "still silent": ({"holders": "zb", "stored_on": "zb"}, "get b 0, peer of b 10"),
    "no hedge": ({"holders": "ab", "stored_on": "ab"}, "get a 0, peer of a 10"),
    "hedge": ({"holders": "ab", "stored_on": "ab", "delays_ms": {"a": 500}}, "get a 0, get b 20, peer of b 30"),
    "late replica": (
        {"holders": "a", "stored_on": "a", "delays_ms": {"a": 500}},
        "get a 0, encode 100, cancel 500, peer of a 500",
    ),
    "distant replica": (
        {"holders": "a", "stored_on": "a", "delays_ms": {"a": 150}, "round_trip_s": 0.15},
        "get a 0, encode 100, cancel 150, peer of a 150",
    ),
    "own lease and distant replica": (
        {"owner": "m", "leases": [GRANT], "holders": "a", "delays_ms": {"a": 150}, "round_trip_s": 0.15},
        "claim m 0, get a 10, encode 10, encoder of me 1060",
    ),
    "own lease, distant and near replicas": (
        {"owner": "m", "leases": [GRANT], "holders": "na", "stored_on": "n", "round_trip_s": 0.15},
        "claim m 0, get n 10, release 20, peer of n 20",
    ),
    "stable replica": (
        {"holders": "a", "stored_on": "a", "delays_ms": {"a": 150}, "peer_wait_s": 0.2},
        "get a 0, peer of a 150",
    ),
    "hung replica": (
        {"holders": "a", "unsynced": "u", "delays_ms": {"a": 5000}, "scope": ANY},
        "get a 0, encode 100, encoder of me 1150",
    ),
    "broken encoder": (
        {"holders": "a", "stored_on": "a", "delays_ms": {"a": 500}, "is_failing": True},
        "get a 0, encode 100, peer of a 500",
    ),
    "listed": ({"holders": "a", "listed": "l", "unsynced": "u", "stored_on": "lu"}, "get a 0, get l 10, peer of l 20"),
    "unsynced": (
        {"listed": "l", "unsynced": "uvw", "stored_on": "vw", "delays_ms": {"u": 5, "w": 500}},
        "get l 0, has u 10, has v 10, has w 10, get v 20, peer of v 30",
    ),
    "cloud": (
        {"unsynced": "s", "stored_on": ["cloud"], "scope": ANY},
        "has s 0, get cloud 10, cloud of me 20",
    ),
    "slow cloud": (
        {"stored_on": ["cloud"], "scope": ANY, "cloud_miss_s": 0.2},
        "get cloud 0, encode 0, cancel 10, cloud of me 10",
    ),
    "owner has it": ({"owner": "o", "holders": "oa", "stored_on": "o"}, "claim o 0, peer of o 10"),
    "own lease": (
        {"owner": "m", "holders": "a", "leases": [GRANT]},
        "claim m 0, get a 10, encode 20, encoder of me 1070",
    ),
    "unused lease": (
        {"owner": "o", "holders": "oa", "stored_on": "a", "leases": [GRANT]},
        "claim o 0, get a 10, release 20, peer of a 20",
    ),
    "discarded encode": (
        {"owner": "o", "holders": "o", "leases": [GRANT], "is_discarded": True},
        "claim o 0, encode 10, release 1060, encoder of me 1060",
    ),
    "conversion": (
        {"owner": "o", "holders": "o", "leases": [GRANT], "source": Source.DISK},
        "claim o 0, encode 10, release 1060, disk of me 1060",
    ),
    "holder delivers": (
        {"owner": "m", "leases": [BUSY], "delivers": True, "delays_ms": {"holder": 300}},
        "claim m 0, wait for holder 10, memory of me 310",
    ),
    "holder gives up": (
        {"owner": "o", "holders": "o", "leases": [BUSY] * CLAIMS_MAX},
        "claim o 0, wait for holder 10, claim o 20, wait for holder 30, claim o 40, wait for holder 50, encode 60, "
        "encoder of me 1110",
    ),
    "owner is slower than the encoder": ({"owner": "o"}, "encode 0, encoder of me 1050"),
    "late owner reports a holder": (
        {"owner": "o", "holders": "o", "leases": [BUSY], "delivers": True, "delays_ms": {"o": 150, "holder": 300}},
        "claim o 0, encode 100, cancel 150, wait for holder 150, peer of o 450",
    ),
    "own features come back": (
        {"owner": "o", "holders": "o", "leases": [LeaseBusy(expected_s=60)] * 2, "delivers": True}
        | {"delays_ms": {"holder": 1020}},
        "claim o 0, wait for holder 10, encode 10, encoder of me 1060",
    ),
}


@pytest.mark.parametrize("name", CASES)
@in_virtual_time
async def test_sources_are_tried_in_order_and_the_first_result_wins(name):
    changes, events = CASES[name]
    assert sorted((await Race(**changes).run()).split(", ")) == sorted(events.split(", "))


@pytest.mark.parametrize(
    ("changes", "lease_s"),
    [
        ({}, 1.0),
        ({"encode_s": None}, FIRST_ENCODE_S),
        ({"is_bulk": True}, BULK_ENCODE_S),
        ({"is_bulk": True, "encode_s": 9}, 9),
    ],
)
@in_virtual_time
async def test_lease_is_requested_for_the_expected_encode_time(changes, lease_s):
    await (race := Race(owner="m", **changes)).run()
    assert race.claimed_s == [lease_s]


@pytest.mark.parametrize(
    ("changes", "claimed_s"),
    [
        ({"encode_s": 0.6, "advances": True}, [0.6, 0.6]),
        ({"encode_s": 0.6}, [0.6]),
        ({"encode_s": None}, [FIRST_ENCODE_S, 3.0]),
    ],
)
@in_virtual_time
async def test_lease_is_renewed_while_the_encoder_advances_or_is_untimed(changes, claimed_s):
    await (race := Race(owner="m", leases=[GRANT], **changes)).run()
    assert race.claimed_s == claimed_s


@pytest.mark.parametrize("turns", range(3))
@in_virtual_time
async def test_fetch_that_gives_up_as_the_search_is_canceled_logs_nothing(turns):
    logged = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: logged.append(context["message"]))
    race = Race(owner="o", holders="o", leases=[BUSY] * CLAIMS_MAX)
    request = asyncio.ensure_future(race.run())
    await race.last_wait_ended.wait()
    for _ in range(turns):
        await asyncio.sleep(0)
    request.cancel()
    del request
    await asyncio.sleep(1)
    gc.collect()
    assert logged == []
