"""Tests for looking up host names."""

import asyncio
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest
from edgecache.common.network import names
from edgecache.common.network.names import NameNotResolved

from tests.name_service import NameService
from tests.spies import isolate

from .helpers import LOOPS


@pytest.fixture
def service(monkeypatch):
    service = NameService(monkeypatch, kiosk=["10.0.0.1", "10.0.0.2", "10.0.0.1"])
    yield service
    service.is_running.set()


async def test_ip_address_needs_no_lookup(service):
    for host in "10.0.0.7", "::1", "fe80::1%2":
        assert await names.resolver.resolve(host) == (host,)
    assert service.lookups == []


@LOOPS
def test_callers_share_one_lookup_in_a_daemon_thread_that_outlasts_a_cancellation(service, new_loop):
    async def run():
        service.is_running.clear()
        impatient, patient = (asyncio.ensure_future(names.resolver.resolve("kiosk")) for _ in range(2))
        await asyncio.sleep(0)
        impatient.cancel()
        await asyncio.wait([impatient])
        service.is_running.set()
        return await patient

    loop = new_loop()
    try:
        assert loop.run_until_complete(run()) == ("10.0.0.1", "10.0.0.2")
    finally:
        loop.close()
    assert service.lookups == [("kiosk", True)]


@pytest.mark.parametrize(("lookup_s", "pause_s", "is_reused"), [(0.01, 0.03, False), (5, 9, True), (9, 11, False)])
async def test_only_a_slow_result_is_reused_and_only_briefly(service, monkeypatch, lookup_s, pause_s, is_reused):
    isolate(monkeypatch, names, "time").monotonic = Mock(side_effect=[0, lookup_s, *[lookup_s + pause_s] * 3])
    first = await names.resolver.resolve("kiosk")
    service.addresses["kiosk"] = ["10.0.0.3"]
    assert await names.resolver.resolve("kiosk") == (first if is_reused else ("10.0.0.3",))


async def test_failure_names_the_host_and_lasts_until_the_next_lookup_succeeds(service):
    with pytest.raises(NameNotResolved, match=r"the name till did not resolve \(Name or service not known\)"):
        await names.resolver.resolve("till")
    assert "Name or service not known" in str(names.resolver.get_failure("till"))
    service.addresses["till"] = ["10.0.0.4"]
    assert await names.resolver.resolve("till") == ("10.0.0.4",)
    assert names.resolver.get_failure("till") is None


@pytest.mark.parametrize("interfaces", [(), ("fe80::9",), ("10.0.0.9", "fd00::9")])
async def test_both_families_are_found_unless_the_device_has_only_ipv4(service, interfaces):
    service.own_addresses = {"127.0.0.1", "::1", *interfaces}
    service.addresses["till"] = ["127.0.1.1", "fd00::4"]
    assert await names.resolver.resolve("till") == ("127.0.1.1", "fd00::4")


@pytest.mark.parametrize("link_local", [(), ("fe80::9",)])
async def test_device_with_only_ipv4_asks_for_no_ipv6_address_except_its_own(service, link_local):
    service.own_addresses = {"127.0.0.1", "::1", "10.0.0.9", *link_local}
    service.addresses["localhost"] = ["::1", "127.0.0.1"]
    assert await names.resolver.resolve("localhost") == ("::1", "127.0.0.1")
    service.addresses["till"] = ["10.0.0.4", "fd00::4"]
    assert await names.resolver.resolve("till") == ("10.0.0.4",)


async def test_name_resolves_where_interfaces_cannot_be_listed(service, monkeypatch):
    monkeypatch.setattr(names, "get_local_addresses", Mock(side_effect=PermissionError))
    assert await names.resolver.resolve("kiosk") == ("10.0.0.1", "10.0.0.2")


async def test_silent_name_server_is_an_error_of_its_own_and_gets_no_second_lookup(service, monkeypatch):
    monkeypatch.setattr(names, "RESOLVE_TIMEOUT_S", 0.01)
    service.is_running.clear()
    for _ in range(3):
        with pytest.raises(NameNotResolved, match=r"no name server responded within 0\.01 s"):
            await names.resolver.resolve("kiosk")
    assert len(service.lookups) <= 1
    assert "no name server responded" in str(names.resolver.get_failure("kiosk"))


async def test_last_addresses_serve_while_the_name_server_fails(service, monkeypatch):
    monkeypatch.setattr(names, "REUSE_FACTOR", 0)
    addresses = await names.resolver.resolve("kiosk")
    service.is_failing = True
    service.addresses["kiosk"] = ["10.0.0.3"]
    for _ in range(2):
        assert await names.resolver.resolve("kiosk") == addresses
    assert names.resolver.get_failure("kiosk") is None
    with pytest.raises(NameNotResolved, match="Temporary failure"):
        await names.resolver.resolve("till")
    service.is_failing = False
    assert await names.resolver.resolve("kiosk") == ("10.0.0.3",)


async def test_last_addresses_serve_while_the_name_server_is_silent(service, monkeypatch):
    monkeypatch.setattr(names, "REUSE_FACTOR", 0)
    monkeypatch.setattr(names, "STALE_WAIT_MIN_S", 0.01)
    addresses = await names.resolver.resolve("kiosk")
    service.is_running.clear()
    service.addresses["kiosk"] = ["10.0.0.3"]
    assert await names.resolver.resolve("kiosk") == addresses
    lookup = names.resolver.start_lookup("kiosk")
    service.is_running.set()
    assert await asyncio.wrap_future(lookup) == ("10.0.0.3",)


async def test_name_server_that_is_always_slow_is_awaited(service, monkeypatch):
    monkeypatch.setattr(names, "STALE_WAIT_MIN_S", 0)
    isolate(monkeypatch, names, "time").monotonic = Mock(side_effect=[0, 5, 60, 60, 65])
    await names.resolver.resolve("kiosk")
    service.delay_s = 0.02
    service.addresses["kiosk"] = ["10.0.0.3"]
    assert await names.resolver.resolve("kiosk") == ("10.0.0.3",)


async def test_removed_name_fails_and_a_later_outage_does_not_bring_it_back(service, monkeypatch):
    monkeypatch.setattr(names, "REUSE_FACTOR", 0)
    await names.resolver.resolve("kiosk")
    del service.addresses["kiosk"]
    for is_failing in False, True:
        service.is_failing = is_failing
        with pytest.raises(NameNotResolved):
            await names.resolver.resolve("kiosk")


async def test_lookups_and_results_are_bounded(service, monkeypatch):
    monkeypatch.setattr(names, "NAMES_MAX", 2)
    monkeypatch.setattr(names, "ADDRESSES_MAX", 1)
    resolver = names.Resolver()
    service.addresses.update(a=["10.0.0.5"], b=["10.0.0.6"])
    service.is_running.clear()
    lookups = [resolver.start_lookup(host) for host in "ab"]
    with pytest.raises(NameNotResolved, match="2 other lookups"):
        await resolver.resolve("kiosk")
    service.is_running.set()
    await asyncio.gather(*map(asyncio.wrap_future, lookups))
    assert await resolver.resolve("kiosk") == ("10.0.0.1",)
    assert sum(bool(resolver.get_last_addresses(host)) for host in "ab") == 1
    for host in "xyz":
        with pytest.raises(NameNotResolved):
            await resolver.resolve(host)
    assert [host for host in "xyz" if resolver.get_failure(host)] == ["y", "z"]


async def test_last_addresses_serve_when_no_thread_can_start(service, monkeypatch):
    monkeypatch.setattr(names, "REUSE_FACTOR", 0)
    addresses = await names.resolver.resolve("kiosk")
    isolate(monkeypatch, names, "threading").Thread = Mock(side_effect=RuntimeError("can't create new thread"))
    assert await names.resolver.resolve("kiosk") == addresses
    with pytest.raises(NameNotResolved, match="new thread"):
        await names.resolver.resolve("till")


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
def test_hung_lookup_delays_neither_a_forked_child_nor_the_exit():
    program = """
import os, socket, time
from edgecache.common.network.names import resolver

parent = os.getpid()
socket.getaddrinfo = lambda *_, **__: time.sleep(600) if os.getpid() == parent else [(0, 0, 0, "", ("10.0.0.1", 0))]
resolver.start_lookup("kiosk")
if os.fork():
    os.wait()
else:
    print(*resolver.start_lookup("kiosk").result(10))
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=True)
    assert result.stdout == "10.0.0.1\n"
