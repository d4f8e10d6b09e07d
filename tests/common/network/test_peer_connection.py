"""Tests for dialing a node by its name."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from edgecache.common.network import names, peer_connection
from edgecache.common.network.base import KeyMismatch
from edgecache.common.network.peer_connection import dial
from edgecache.common.transfer_progress import limit_silence
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.name_service import NameService

from .helpers import StubServer, make_hello


async def dial_slow_name(network, *addresses):
    host = network.host("a")
    host.resolve = lambda name: asyncio.sleep(5, addresses)
    return await dial(host, make_hello("a"), ("kiosk", 1), timeout_s=2)


@in_virtual_time
async def test_timeout_starts_once_the_name_has_resolved():
    now = asyncio.get_running_loop().time
    started = now()
    network = InMemoryNetwork()
    network.host("a").connect = lambda *_: asyncio.sleep(60)
    with pytest.raises(TimeoutError):
        await dial_slow_name(network, "off")
    assert now() - started == pytest.approx(7)


def test_lookup_counts_as_silence_only_while_the_names_last_one_has_failed(monkeypatch):
    @in_virtual_time
    async def connect(silence_s):
        network = InMemoryNetwork()
        await StubServer().start(network.host("b"), ("b", 1))
        connection = await limit_silence(dial_slow_name(network, "b"), silence_s)
        assert connection.address == ("b", 1)

    service = NameService(monkeypatch)
    assert names.resolver.start_lookup("kiosk").exception(10)
    with pytest.raises(TimeoutError):
        connect(silence_s=1)
    with pytest.raises(names.NameNotResolved, match="kiosk"):
        connect(silence_s=3)
    service.addresses["kiosk"] = ["10.0.0.1"]
    names.resolver.start_lookup("kiosk").result(10)
    connect(silence_s=1)


@in_virtual_time
async def test_every_address_gets_the_whole_timeout():
    network = InMemoryNetwork()
    silent = [f"silent{number}" for number in range(12)]
    for name in silent:
        await StubServer().start(network.host(name), (name, 1))
        network.freeze(name)
    await StubServer().start(network.host("b"), ("b", 1))
    connection = await dial_slow_name(network, "refusing", *silent, "b")
    assert connection.address == ("b", 1)


@in_virtual_time
async def test_only_one_connection_stays_open_if_several_addresses_respond(monkeypatch):
    network = InMemoryNetwork()
    server = StubServer()
    for name in "bc":
        await server.start(network.host(name), (name, 1))

    async def tie(attempts, gap_s):
        return (await asyncio.gather(*(attempt() for attempt in attempts)))[0]

    monkeypatch.setattr(peer_connection, "race_staggered", tie)
    await dial_slow_name(network, "b", "c")
    await asyncio.sleep(2)
    assert sorted(protocol.is_open for protocol in server.protocols) == [False, True]


@in_virtual_time
async def test_wrong_key_is_reported_rather_than_a_closed_port_at_another_address():
    network = InMemoryNetwork()
    network.host("a").connect = AsyncMock(side_effect=[ConnectionRefusedError(111, "refused"), KeyMismatch("key")])
    with pytest.raises(KeyMismatch):
        await dial_slow_name(network, "b", "c")
