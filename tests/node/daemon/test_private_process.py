"""The private node's files, budgets and lifetime, within this process."""

import asyncio
import os
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest
from edgecache import Client, SyncClient, cached
from edgecache.client.transports import autostart
from edgecache.common import private_node, resources
from edgecache.common.network import local
from edgecache.compat import aio
from edgecache.node.daemon import private_process as private_process

from tests.cluster import wait_until


@pytest.fixture
def root(monkeypatch):
    with tempfile.TemporaryDirectory() as directory:  # pytest's paths are too long for a Unix socket.
        monkeypatch.setattr(private_node, "_TEMPORARY_ROOT", Path(directory))
        monkeypatch.setenv("XDG_DATA_HOME", directory)
        monkeypatch.setenv("EDGECACHE_AUTOSTART", "1")
        yield Path(directory) / "edgecache"


@pytest.fixture
async def serving(root, monkeypatch):
    """Provide `await serving(**variables)`, which returns the node's task and data directory."""
    monkeypatch.setattr(private_process, "POLL_S", 0.01)
    monkeypatch.setattr(private_process, "stop_on_signals", lambda: stop)
    monkeypatch.setattr(private_process, "tune_allocator", lambda: None)
    stop, ready, tasks = asyncio.Event(), asyncio.get_running_loop().create_future(), []

    async def start(**variables):
        directory = private_node.create_run_directory(root)
        tasks.append(
            asyncio.ensure_future(
                private_process.serve(directory, root, variables, lambda data_dir, _: ready.set_result(data_dir))
            )
        )
        return tasks[0], await ready

    yield start
    stop.set()
    await asyncio.gather(*tasks)


async def test_node_without_a_writable_home_serves_from_memory_until_it_is_idle(root, serving, monkeypatch):
    root.touch()
    task, data_dir = await serving()
    assert data_dir is None
    async with Client(private_node.URL, encoder="model", version="1") as client:
        await client.put(bytes(32), [1.0])
        monkeypatch.setattr(private_process, "IDLE_S", 0.02)
        assert not (await asyncio.wait([task], timeout=0.1))[0], "a connected client keeps the node running"
        assert await client.has(bytes(32))
    await task
    assert not autostart.is_serving()


async def test_variables_set_the_sizes_of_the_tiers_but_not_the_cluster(serving):
    await serving(EDGECACHE_MEMORY="3MiB", EDGECACHE_DISK="17MiB", EDGECACHE_CLUSTER="office")
    async with Client(private_node.URL) as client:
        stats, node = await client.stats(), (await client.cluster())["node"]
    assert (stats["capacity_bytes"], stats["tiers"]["disk"]["capacity_bytes"]) == (3 * 1024**2, 17 * 1024**2)
    assert (node["name"], node["cluster"], node["mdns"], node["encoder"]) == ("private", "default", False, None)


async def test_default_memory_is_smaller_than_that_of_a_regular_node(serving, monkeypatch):
    monkeypatch.setattr(private_process, "MEMORY_BYTES_MAX", 2 * 1024**2)
    await serving()
    async with Client(private_node.URL) as client:
        assert (await client.stats())["capacity_bytes"] == 2 * 1024**2


async def test_private_node_returns_free_heap_pages(serving, monkeypatch):
    monkeypatch.setattr(resources, "TRIM_INTERVAL_S", 0.01)
    monkeypatch.setattr(resources, "release_free_memory", release := Mock())
    await serving()
    await wait_until(lambda: release.call_count > 1)


@pytest.mark.slow
async def test_max_age_variable_expires_entries(serving):
    await serving(EDGECACHE_MAX_AGE="2s")
    async with Client(private_node.URL, encoder="model", version="1") as client, aio.timeout(30):
        assert await client.put(bytes(32), [1.0]) == 1
        while await client.has(bytes(32)):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.skipif(not local.HAS_ABSTRACT_SOCKETS, reason="needs Linux")
async def test_abstract_socket_refuses_other_users(serving, monkeypatch):
    await serving()
    async with Client(private_node.URL) as client:
        node = (await client.cluster())["node"]
    monkeypatch.setattr(local, "peer_credentials", lambda _: (os.geteuid() + 1, set()))
    reader, writer = await asyncio.open_unix_connection(local.unix_address(node["id"], node["boot"])[0])
    assert await reader.read() == b""
    writer.close()


@pytest.mark.parametrize("flaw", ["permissions", "link"])
def test_run_directory_that_others_could_control_is_not_used(root, flaw):
    for _ in range(2):
        path = private_node.create_run_directory(root).path
        if flaw == "link":
            path.symlink_to(path.rename(path.with_suffix(".target")))
        else:
            path.chmod(0o777)
    assert private_node.find_run_directory(root) is None
    with pytest.raises(OSError, match="for this user alone"):
        private_node.create_run_directory(root)


async def test_frozen_application_is_not_run_again_and_warns_once(root, monkeypatch, caplog):
    monkeypatch.setattr("sys.executable", str(root / "application"))
    monkeypatch.setattr(autostart, "RETRY_INTERVAL_S", 0)
    starter = autostart.Autostart()
    for _ in range(2):
        await starter.start()
    [warning] = caplog.messages
    assert "is not a Python interpreter" in warning


def test_failed_start_is_the_only_warning(root, monkeypatch, caplog):
    monkeypatch.setattr("sys.executable", str(root / "application"))
    with SyncClient(private_node.URL) as client:
        client._runner.core.http.discovery.starts_private_node = True
        assert cached(abs, name="model", version="1", client=client)(-1) == 1
    [warning] = caplog.messages
    assert "Cannot start" in warning
