"""Tests for the multicast self-test."""

from __future__ import annotations

from dataclasses import replace

from edgecache.common.discovery.interfaces import InterfaceAddress
from edgecache.common.discovery.multicast import probe_multicast

LO = InterfaceAddress("lo", 1, "127.0.0.1", 8)


async def test_multicast_check_passes_on_loopback() -> None:
    assert await probe_multicast(LO) is None


async def test_a_missing_interface_or_address_is_reported() -> None:
    assert await probe_multicast(replace(LO, address="192.0.2.1")) is not None
    assert await probe_multicast(replace(LO, interface="none0")) is not None
