"""The order of a model's background fills and other clients' writes."""

import asyncio
import os
import subprocess
import sys

import numpy as np
import pytest
from edgecache import InvalidValue, SyncClient, cached
from edgecache.client import runner
from edgecache.client.read_through import write_behind
from edgecache.client.read_through.lookup_budget import LookupBudget
from edgecache.client.sync import get_runner
from edgecache.integrations.model_cache import ModelCache
from edgecache.node.peers.replication.replicator import Replicator

from tests.client.shared_node import url as url
from tests.cluster import wait_until

FIRST, REPLACED, DELETED = (bytes([number]) * 32 for number in range(3))


@pytest.mark.parametrize("tokens", [2, 5000], ids=["socket", "http"])
def test_late_fill_loses_to_other_writes_and_the_next_one_refills(url, tokens, monkeypatch) -> None:
    name, values = f"model-{tokens}", np.random.default_rng(0).standard_normal((tokens, 64), np.float32)
    with SyncClient(url) as client, SyncClient(url, encoder=name, version="1") as other:
        cache = ModelCache(client, exact=True)
        assert cache.probe_node()
        cache.put({FIRST: values}, name, "1", {})
        monkeypatch.setattr(write_behind, "LINGER_S", 3600)
        cache.put({REPLACED: values, DELETED: values}, name, "1", {})
        other.put(REPLACED, np.ones(64))
        other.forget(DELETED)
        client.stats()  # This flushes the queue.
        assert (other.has(FIRST), other.get(REPLACED).shape, other.has(DELETED)) == (True, (1, 64), False)
        assert not cache.get([DELETED], name, "1", LookupBudget(10))
        cache.put({DELETED: values}, name, "1", {})
        client.stats()
        assert other.has(DELETED)


def test_first_fill_after_a_clear_is_stored(url) -> None:
    with SyncClient(url, encoder="cleared", version="1") as client:
        client.put(DELETED, np.ones(64))
        client.put(DELETED, np.ones(64), encoder="spared")
        client.clear("cleared")
        assert (client.has(DELETED), client.has(DELETED, encoder="spared")) == (False, True)
        cache = ModelCache(client, exact=True)
        assert cache.probe_node()
        assert not cache.get([FIRST], "cleared", "1", LookupBudget(10))
        cache.put({FIRST: np.ones(64)}, "cleared", "1", {})
        assert client.has(FIRST)
        with pytest.raises(InvalidValue, match="deferred"):
            client.put("name:door", np.ones(64), fill=True, deferred=True)


@pytest.mark.parametrize("is_worker", [False, True])
def test_only_a_workers_own_results_are_awaited(url, monkeypatch, is_worker):
    monkeypatch.setattr(write_behind, "LINGER_S", 3600)
    monkeypatch.setattr(runner.system, "is_forked", lambda: is_worker)
    of_function, of_engine = os.urandom(32), os.urandom(32)
    with SyncClient(url) as client, SyncClient(url, encoder="job", version="1") as other:
        cache = ModelCache(client, exact=True)
        assert cache.probe_node()
        cache.store({of_function: np.ones(64, np.float32)}, "job", "1", 1.0)
        cache.put({of_engine: np.ones(64, np.float32)}, "job", "1", {})
        assert (other.has(of_function), other.has(of_engine)) == (is_worker, False)


FORKED_JOB = """
import os, sys
if not os.fork():
    import edgecache
    from edgecache.client.read_through import write_behind
    write_behind.LINGER_S = 3600
    edgecache.cached(lambda *_: "stored", name="forked", version="1", check_code=False)(b"image", "prompt")
    os._exit(0)
assert os.wait()[1] == 0
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_job_that_imports_edgecache_after_its_fork_keeps_its_result(url):
    subprocess.run([sys.executable, "-c", FORKED_JOB], env=os.environ | {"EDGECACHE_URL": url}, check=True, timeout=60)
    with SyncClient(url) as client:
        job = cached(lambda *_: "computed", name="forked", version="1", check_code=False, client=client)
        assert job(b"image", "prompt") == "stored"


@pytest.mark.parametrize("count", [1, 3], ids=["single", "batch"])
async def test_worker_does_not_wait_for_replicas(cluster, node, serve, monkeypatch, count):
    def work():
        cache = ModelCache(client, exact=True)
        assert cache.probe_node()
        cache.store({os.urandom(32): np.ones(64, np.float32) for _ in range(count)}, "job", "1", 1.0)
        return len(get_runner(client).writes.pending)

    async def replicate_when_allowed(*arguments, **options):
        await may_replicate.wait()
        return await replicate(*arguments, **options)

    peer = await cluster.add_peer(node)
    await serve(node)
    may_replicate = asyncio.Event()
    replicate = Replicator.replicate
    monkeypatch.setattr(Replicator, "replicate", replicate_when_allowed)
    monkeypatch.setattr("edgecache.node.writes.fill_writer.NO_WAIT_S", 3600)
    monkeypatch.setattr(runner.system, "is_forked", lambda: True)
    client = SyncClient(node.url)
    try:
        assert await asyncio.to_thread(work) == 0
        assert (len(node.store.keys()), len(peer.store.keys())) == (count, 0)
    finally:
        may_replicate.set()
        await asyncio.to_thread(client.close)
    await wait_until(lambda: len(peer.store.keys()) == count)
