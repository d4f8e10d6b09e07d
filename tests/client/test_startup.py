"""What a short script has to import and wait for."""

import asyncio
import subprocess
import sys
from types import SimpleNamespace

import pytest
from edgecache import Client
from edgecache.client import autostart
from edgecache.client.transports import http
from edgecache.common import private_node

from .helpers import NOWHERE, environment_without_certificates

PROGRAM = f"""
import sys, edgecache
embed = edgecache.cached(lambda text: 1, name="model", version="1", client=edgecache.SyncClient("{NOWHERE}"))
embed("text")
print(*sys.modules)
"""
UNNEEDED = (
    "PIL", "av", "cryptography", "sqlite3", "torch", "transformers", "zeroconf", "aiohttp.web",
    "edgecache.client.cli", "edgecache.client.exports", "edgecache.client.frame_labels", "edgecache.encoder",
    "edgecache.node", "edgecache.simulations",
)  # fmt: skip


@pytest.mark.slow
def test_cached_imports_only_what_it_needs():
    command = [sys.executable, "-c", PROGRAM]
    modules = set(subprocess.check_output(command, env=environment_without_certificates(), text=True).split())
    assert "edgecache.client.sync" in modules
    assert [name for name in modules if name.startswith(("edgecache.node", "aiohttp.web"))] == []
    assert not modules.intersection(UNNEEDED)
    video = {name.rpartition(".")[2] for name in modules if name.startswith("edgecache.client.video.")}
    assert video == {"capture", "sampling", "sync"}  # These hold a default value and the blocking wrappers.


@pytest.fixture
async def device(monkeypatch, tmp_path, cluster, serve):
    """A user with private entries. A search ends once `answer` is set, and a regular node plays the private one."""
    private, shared = await cluster.start("private"), await cluster.start("shared")
    private_url, shared_url = [str((await serve(node)).make_url("/")).rstrip("/") for node in (private, shared)]
    device = SimpleNamespace(is_serving=False, searches=0, answer=asyncio.Event(), found=[("shared", shared_url)])

    async def find_nodes(timeout_s):
        device.searches += 1
        await device.answer.wait()
        return device.found

    async def start(self):
        device.is_serving = True

    monkeypatch.setenv("EDGECACHE_AUTOSTART", "1")
    monkeypatch.setattr("edgecache.common.discovery.mdns.find_nodes", find_nodes)
    monkeypatch.setattr(http, "DEFAULT_URL", NOWHERE)
    monkeypatch.setattr(http, "CONNECT_TIMEOUT_S", 30.0)
    monkeypatch.setattr(private_node, "URL", private_url)
    monkeypatch.setattr(autostart, "find_run_directory", lambda: private_node.RunDirectory(tmp_path))
    monkeypatch.setattr(autostart, "has_entries", lambda: True)
    monkeypatch.setattr(autostart, "is_serving", lambda: device.is_serving)
    monkeypatch.setattr(autostart.Autostart, "start", start)
    return device


def start_program():
    cache = Client()
    cache._core.http.discovery.starts_private_node = True
    return cache


async def name_node(cache):
    return (await cache.cluster())["node"]["name"]


async def finish_search(device, cache):
    device.answer.set()
    await asyncio.gather(*cache._core.http._background)


async def test_private_node_restarts_and_the_program_exits_without_waiting_for_mdns(device):
    for _ in range(2):
        async with start_program() as cache:
            assert await name_node(cache) == "private"
    assert device.searches == 1


async def test_cluster_that_answers_late_is_used_by_this_program_and_the_next(device):
    async with start_program() as cache:
        assert await name_node(cache) == "private"
        await finish_search(device, cache)
        # A response that was still on its way.
        await cache._core.http.current_node.record_success(private_node.URL, 0.0, 0.0)
        assert await name_node(cache) == "shared"
    async with start_program() as cache:
        assert await name_node(cache) == "shared"
    device.found = []
    for _ in range(2):
        async with start_program() as cache:
            assert await name_node(cache) == "private"
    assert device.searches == 3


async def test_search_that_finds_nothing_usable_changes_nothing(device):
    device.found = [("gone", NOWHERE)]
    async with start_program() as cache:
        await name_node(cache)
        await finish_search(device, cache)
        assert await name_node(cache) == "private"
    assert autostart.is_expected()


async def test_new_user_waits_for_the_search(device, monkeypatch):
    monkeypatch.setattr(autostart, "has_entries", lambda: False)
    device.answer.set()
    async with start_program() as cache:
        assert (await name_node(cache), device.is_serving) == ("shared", False)
