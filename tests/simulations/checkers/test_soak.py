"""The randomized soak test and the `edgecache-sim soak` command."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock, create_autospec

import pytest
from edgecache.node.lookup.lookup import Lookup
from edgecache.node.peers.peer_selector import PeerSelector
from edgecache.node.peers.replication.rebalancer import Rebalancer
from edgecache.simulations import cli
from edgecache.simulations.checkers import soak
from edgecache.simulations.checkers.consistency.fleet import Fleet
from edgecache.simulations.checkers.consistency.injector import FaultInjector
from edgecache.simulations.machines.virtual_time import in_virtual_time
from edgecache.simulations.world import InvariantViolation

from tests.seeds import soaked

MINUTES = 0.6


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logger = logging.getLogger("edgecache")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    yield
    logger.setLevel(level)


@functools.cache
def events_of(seed: int) -> dict[str, int]:
    return soak.soak(seed, MINUTES)


@pytest.mark.parametrize("seed", [pytest.param(63, marks=pytest.mark.smoke), *soaked(range(12))])
def test_soak_violates_no_invariant(seed: int) -> None:
    """Seed 63 has disks. It also has three devices and large memory tiers, which run fastest."""
    events = events_of(seed)
    assert events["get"] > 100
    assert len(events) > 7


def test_soak_is_deterministic() -> None:
    assert soak.soak(63, MINUTES) == events_of(63)


def test_wrong_features_are_reported_with_seed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    original_get = Lookup.find_and_count
    first: list[Any] = []

    async def corrupt_get(self: Lookup, *arguments: Any, **kwargs: Any) -> Any:
        found = await original_get(self, *arguments, **kwargs)
        first.append(found)
        return first[0] if found is not None else None

    monkeypatch.setattr(Lookup, "find_and_count", corrupt_get)
    assert cli.main(["soak", "--seeds", "3", "--first", "11", "--minutes", "0.2", "--quiet"]) == 1
    assert "invariant violated: " in (output := capsys.readouterr().err)
    assert "(seed 11)" in output


@pytest.mark.soak
def test_hung_call_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(soak, "DEADLINE_S", 0.02)  # less than an encode takes
    with pytest.raises(InvariantViolation, match=r"did not finish \w+ within 0\.02 s"):
        soak.soak(63, 0.05, faults=[])


def test_the_command_prints_the_events(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    # The files in promises/ run these checkers, which take longer than all the others together.
    for name in "check_listings", "check_labels":
        monkeypatch.setattr(cli, name, create_autospec(getattr(cli, name), return_value={name: 5}))
    check_full_disks = create_autospec(cli.check_full_disks, return_value={"lost file": 7})
    monkeypatch.setattr(cli, "check_full_disks", check_full_disks)
    assert cli.main(["soak", "--seeds", "1", "--first", "3", "--minutes", "0.2", "--quiet"]) == 0
    assert "1 seeds of 0.2 virtual minutes, no invariant violated: " in (output := capsys.readouterr().out)
    assert all(f"check of {promise}" in output for promise in ("retention", "progress", "honesty"))
    assert "no wrong value, retention, delivery, progress, honesty" in output
    check_full_disks.assert_called_once_with(3, 1)
    assert all(each in output for each in (" 7 × lost file", " 5 × check_listings", " 5 × check_labels"))
    assert cli.main(["soak", "--seeds", "0"]) == 2


def test_replicas_are_checked_after_the_repair_that_a_reopened_disk_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """The faults end just after two nodes have restarted on failing disks, which hold what the third has missed."""
    fleets: list[Fleet] = []

    def create_fleet(*arguments: Any, **options: Any) -> Fleet:
        fleets.append(Fleet(*arguments, **options))
        return fleets[0]

    async def inject(*_: object) -> None:
        if not fleets:
            return
        fleet = fleets.pop()
        await fleet.shut_down(2)
        await asyncio.sleep(3)
        for device in 0, 1:
            await fleet.shut_down(device)
            fleet.set_disk(device, is_failing=True)
        for device in 0, 1, 2:
            await fleet.cluster.restart(device)
        await asyncio.sleep(1)
        for device in 0, 1:
            fleet.set_disk(device)

    monkeypatch.setattr(soak, "Fleet", create_fleet)
    monkeypatch.setattr(FaultInjector, "inject", inject)
    assert soak.soak(63, 0.1)["replica check"] > 0


@pytest.mark.soak
def test_repair_that_never_ends_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Rebalancer, "is_done", False)
    with pytest.raises(InvariantViolation, match="n0 is still rebalancing"):
        soak.soak(63, 0.05, faults=[])


@pytest.mark.parametrize("has_time", [False, True])
@in_virtual_time
async def test_entry_that_returned_from_the_cloud_must_get_its_replicas(has_time, monkeypatch):
    monkeypatch.setattr(soak, "Fleet", lambda size, **options: Fleet(size, **options | {"has_cloud": True}))
    runner = soak.SoakRunner(63, MINUTES, [])
    key, nodes = soak._external_payload(b"image", 1).key.packed, runner._cluster.nodes
    async with runner._cluster:
        await asyncio.sleep(15)
        await runner._put(0, b"image")
        await asyncio.sleep(15)
        for node in nodes:
            node.store.remove(key)
        await runner._get_external(0, b"image")
        assert [key in node.store for node in nodes] == [True, False, False]
        if has_time:
            await asyncio.sleep(15)
        runner._check_replicas()
    assert ("but its replica" in str(runner._violation)) != has_time


@pytest.mark.soak
def test_member_that_is_reachable_again_grants_its_leases(monkeypatch):
    monkeypatch.setattr(soak.SoakRunner, "_close_breakers", AsyncMock())  # The reconnection alone must close them.
    assert soak.soak(113958454)["cut pair"]


@pytest.mark.soak
def test_leases_are_checked_after_the_trials_of_circuit_breakers():
    assert soak.soak(819057023)["concurrently requested image"] == soak.LEASED_IMAGES


@pytest.mark.soak
def test_lost_packet_may_cost_a_second_lease():
    assert soak.soak(670923299, 2)["skipped check (second lease beside a stalled connection)"] == 1


@pytest.mark.soak
def test_second_lease_is_detected(monkeypatch):
    monkeypatch.setattr(PeerSelector, "owner", lambda self, key: self.me)
    with pytest.raises(InvariantViolation, match="leases to encode one image"):
        soak.soak(63, 0.01, [])
