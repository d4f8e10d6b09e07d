"""How long a race waits for each source, and that it leaves no request running."""

import asyncio

import pytest
from edgecache.node.lookup import race as module
from edgecache.node.peers.lease_table import LeaseBusy
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.spies import watch

from .test_race_order import BUSY, Race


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
    ],
)
@in_virtual_time
async def test_peer_has_until_the_local_encode_would_finish(changes, timeouts_s):
    await asyncio.sleep(100)
    await (race := Race(**changes)).run()
    assert race.timeouts_s == pytest.approx(timeouts_s)


@in_virtual_time
async def test_wait_for_a_holder_includes_the_round_trips_through_the_owner(monkeypatch):
    waits = watch(monkeypatch, module, "lease_wait_s")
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
