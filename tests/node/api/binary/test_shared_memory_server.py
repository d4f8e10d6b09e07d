"""Tests for sharing the memory tier with local clients."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator

import numpy as np
import pytest
from edgecache.client.models import RequestOptions
from edgecache.client.transports.shared_memory import HEARTBEAT_TIMEOUT_NS, attach_memory
from edgecache.node.api.binary import shared_memory_server as module
from edgecache.node.api.binary.shared_memory_server import REPORTED_KEYS_MAX, SharedMemoryServer
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory import shared as node_memory
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import payload
from edgecache.protocol import shared_memory as layout
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

pytestmark = pytest.mark.skipif(not node_memory._IS_SUPPORTED, reason="this system has no such memory")

MIB = 1 << 20
ADDRESS = f"\0edgecache-test-{os.getpid()}"
MINE, ASK = EncoderIdentity.declared("mine", "1"), RequestOptions("mine", None, None)
KEYS = [FeatureKey(bytes([n] * 32), MINE) for n in range(3)]


class Shares(SharedMemoryServer):
    """With a store of three features; `heard` has what programs used."""

    def __init__(self, group: int | None = None) -> None:
        shared = node_memory.SharedMemory(MIB)
        self.store = MemoryStore(MIB, LRU(), Arena(MIB, shared=shared))
        for key in KEYS:
            self.store.put(payload.encode(np.random.default_rng(0).standard_normal((2, 64)), key))
        self.heard: list[tuple[int, list[bytes]]] = []
        super().__init__(
            shared,
            group=group,
            on_accesses=lambda *uses: self.heard.append(uses),
            reclaim=self.store.reclaim_client_pages,
        )
        listening = socket.socket(socket.AF_UNIX)
        listening.bind(ADDRESS)
        listening.listen()
        listening.setblocking(False)
        self.listen(listening)


@pytest.fixture
async def sharing(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shares]:
    monkeypatch.setattr(module, "TICK_S", 0.01)
    monkeypatch.setattr(module, "IDLE_TICK_S", 0.01)
    shares = Shares(group=77)
    yield shares
    shares.close()


async def until(condition) -> None:
    for _ in range(4000):
        if condition():
            return
        await asyncio.sleep(0.005)
    raise AssertionError


async def test_client_accesses_are_reported(sharing: Shares) -> None:
    memory, program = await attach_memory(ADDRESS, "n1")
    memory.record_encoder(ASK, MINE, memory.generation)
    for key in (*KEYS, KEYS[0]):
        assert memory.get(key.digest, ASK) is not None
    await until(lambda: sum(count for count, _ in sharing.heard) == 4)
    assert [key for _, keys in sharing.heard for key in keys] == [key.packed for key in (*KEYS, KEYS[0])]
    sharing.heard.clear()
    for _ in range(2 * layout.RING):
        memory.get(KEYS[1].digest, ASK)
    program.close()  # what it used last counts too
    await until(lambda: len(sharing) == 0)
    assert sum(count for count, _ in sharing.heard) == 2 * layout.RING
    assert {key for _, keys in sharing.heard for key in keys} == {KEYS[1].packed}


async def test_connected_client_keeps_seeing_a_heartbeat_and_having_its_accesses_collected(sharing: Shares) -> None:
    for _ in range(2):  # Polling stops with the last client, and starts again with the next.
        memory, program = await attach_memory(ADDRESS, "n1")
        memory.record_encoder(ASK, MINE, memory.generation)
        for key in KEYS:
            sharing.heard.clear()
            sharing.memory._store(layout.HEARTBEAT_WORD, time.monotonic_ns() - 2 * HEARTBEAT_TIMEOUT_NS)
            assert memory.get(key.digest, ASK) is None
            await until(lambda memory=memory: memory.is_alive)
            assert memory.get(key.digest, ASK) is not None
            await until(lambda: sharing.heard)
            assert sharing.heard == [(1, [key.packed])]
        program.close()
        await until(lambda: len(sharing) == 0)
        await asyncio.sleep(2 * module.IDLE_TICK_S)


async def test_corrupt_access_page_is_harmless(sharing: Shares) -> None:
    memory, program = await attach_memory(ADDRESS, "n1")
    for count in (2**64 - 1, 5, 2**63, 0, 7):
        sharing.heard.clear()
        memory._page[:] = b"\xff" * layout.PAGE_BYTES
        memory._page_words[layout.ACCESS_COUNT_WORD] = count
        await asyncio.sleep(0.03)
        assert all(uses <= module._ACCESSES_MAX and keys == [] for uses, keys in sharing.heard)
    program.close()


def test_client_cannot_truncate_its_access_page() -> None:
    with module._AccessPage().descriptor() as page, pytest.raises(PermissionError):
        os.ftruncate(page, 0)


@pytest.mark.parametrize(
    ("user", "groups", "unknown", "may"),
    [
        (os.geteuid(), set(), 65534, True),
        (os.geteuid() + 1, {5, 6}, 65534, False),
        (os.geteuid() + 1, {5, 77}, 65534, True),
        (os.geteuid(), set(), os.geteuid(), False),  # in a container that user may be anybody
    ],
)
async def test_only_the_nodes_user_and_configured_group_can_read(
    sharing: Shares, monkeypatch: pytest.MonkeyPatch, user: int, groups: set[int], unknown: int, may: bool
) -> None:
    monkeypatch.setattr("edgecache.common.user_namespaces.USERS.is_anonymous", lambda uid: uid == unknown)
    monkeypatch.setattr(module, "peer_credentials", lambda _: (user, groups))
    found = await attach_memory(ADDRESS, "n1")
    assert (found is not None) == may
    if found is not None:
        found[1].close()


async def test_client_count_is_limited(sharing: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CLIENTS_MAX", 2)
    first, second = await attach_memory(ADDRESS, "n1"), await attach_memory(ADDRESS, "n1")
    assert await attach_memory(ADDRESS, "n1") is None
    first[1].close()
    await until(lambda: len(sharing) == 1)
    third = await attach_memory(ADDRESS, "n1")
    assert third is not None
    second[1].close()
    third[1].close()
    assert REPORTED_KEYS_MAX <= layout.RING
