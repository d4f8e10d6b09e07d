"""The background work that the daemon starts, within this process."""

import asyncio
import re
from unittest.mock import Mock

import pytest
from edgecache import Client
from edgecache.common import resources
from edgecache.node.api.binary import shared_memory_server
from edgecache.node.daemon import process
from edgecache.node.daemon.user_settings.config import load
from edgecache.node.tiers.memory import shared
from edgecache.node.tiers.memory.arena import Arena

from tests.cluster import wait_until
from tests.spies import watch


@pytest.fixture
async def start_daemon(monkeypatch, tmp_path):
    """Provide `await start_daemon()`, which returns the node's URL."""
    stop, tasks = asyncio.Event(), []
    monkeypatch.setattr(process, "stop_on_signals", lambda: stop)
    monkeypatch.setattr(process, "tune_allocator", lambda: None)
    announce = watch(monkeypatch, process, "echo")
    flags = ["--listen", "127.0.0.1:0", "--data-dir", str(tmp_path), "--no-mdns", "--no-encoder", "--memory", "4MiB"]
    config = load(flags, {})

    async def start():
        tasks.append(asyncio.ensure_future(process.run(config, {}, lambda: config)))
        await wait_until(lambda: announce.called)
        return re.search(r"ready at (\S+)", announce.call_args.args[0])[1]

    yield start
    stop.set()
    await asyncio.gather(*tasks)


async def test_daemon_returns_free_heap_pages(start_daemon, monkeypatch):
    monkeypatch.setattr(resources, "TRIM_INTERVAL_S", 0.01)
    monkeypatch.setattr(resources, "release_free_memory", release := Mock())
    await start_daemon()
    await wait_until(lambda: release.call_count > 1)


@pytest.mark.skipif(not shared._IS_SUPPORTED, reason="this system has no shared memory")
async def test_daemon_keeps_reclaiming_pages_while_a_client_maps_its_memory(start_daemon, monkeypatch):
    monkeypatch.setattr(shared_memory_server, "TICK_S", 0.01)
    monkeypatch.setattr(shared_memory_server, "IDLE_TICK_S", 0.01)
    monkeypatch.setattr(Arena, "reclaim_client_pages", reclaim := Mock())
    async with Client(await start_daemon(), encoder="model", version="1") as client:
        await client.put(bytes(32), [1.0])
        assert await client.get(bytes(32)) is not None
        await wait_until(lambda: reclaim.call_count > 2)
