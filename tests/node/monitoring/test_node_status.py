"""What a node reports when a bug hits its background work."""

import asyncio

from edgecache.node.validity.expiry import Expiry
from edgecache.node.validity.persistent_state import PersistentState
from edgecache.simulations.consistency.fleet import Fleet
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.simulations.consistency.helpers import put


def fail(*arguments, **options):
    raise RuntimeError("a bug")


def list_causes(node):
    return [issue["cause"] for issue in node.status.cluster()["node"]["issues"] if issue["component"] == "tasks"]


@in_virtual_time
async def test_failing_expiry_degrades_health_until_it_works_again(monkeypatch, caplog):
    asyncio.get_running_loop().set_exception_handler(None)
    async with Fleet(1, max_age_s=60).cluster as cluster:
        (node,) = cluster.nodes
        await put(node, 1, 1)
        (key,) = node.store.memory.keys()
        with monkeypatch.context() as patch:
            patch.setattr(Expiry, "expire", fail)
            await asyncio.sleep(120)
            assert node.store.get(key) is None
            assert list_causes(node) == ["Expiry keeps failing: RuntimeError('a bug')"]
            assert node.status.is_serving()[1]["tasks"].startswith("degraded: ")
        await asyncio.sleep(30)
        assert list_causes(node) == []
        assert len(node.store.memory) == 0
    assert caplog.text.count("Expiry failed") == 1


@in_virtual_time
async def test_dead_permanent_task_degrades_health(monkeypatch):
    async def restore(self):
        fail()

    asyncio.get_running_loop().set_exception_handler(None)
    monkeypatch.setattr(PersistentState, "restore", restore)
    async with Fleet(1).cluster as cluster:
        await asyncio.sleep(60)
        (cause,) = list_causes(cluster.nodes[0])
        assert cause.endswith("restore stopped: RuntimeError('a bug')")
