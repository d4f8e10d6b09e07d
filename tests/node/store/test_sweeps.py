"""Bulk deletes hide their entries immediately, delete them in slices and spare newer entries."""

import gc

import numpy as np
from edgecache.node.store import sweeps
from edgecache.node.store.sweeps import Sweep
from edgecache.node.store.tiered_store import TieredStore
from edgecache.protocol.shared_memory import CHAINS_AT
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .disk.test_disk_store import MIB, open_store
from .memory import test_shared
from .test_tiered_store import MINE, OTHER, payload

OLD = [payload(image) for image in range(500)]
KEYS = [made.key.packed for made in OLD]


async def filled_store():
    shared, memory = test_shared.store(MIB // 2)
    store = TieredStore(memory, disk=await open_store(MemoryDirectory()))
    for made in OLD:
        store.put(made)
        if made is OLD[400]:  # The rest stays queued.
            await store.flush()
    assert 2 * sweeps.SLICE_KEYS < len(memory) < len(OLD)
    return shared, store


@in_virtual_time
async def test_entries_are_hidden_from_every_read_before_they_are_deleted():
    shared, store = await filled_store()
    heads = np.frombuffer(shared._map, np.uint64, shared._chains, CHAINS_AT)
    assert await store.remove_encoder(MINE.digest) == len(OLD)
    store.put(other := payload(0, encoder=OTHER))
    assert not heads.any()
    assert not any(store.get(key) or key in store or store.get_from_disk_nowait(key) for key in KEYS)
    assert not any([*store.peek_many(KEYS), *await store.read_many(KEYS), await store.get_from_disk(KEYS[0])])
    assert store.count_of(MINE.digest) == len(OLD) - sweeps.SLICE_KEYS
    assert await store.read(KEYS[1]) is None
    await store.sweeps.wait()
    assert store.keys() == [other.key.packed]
    assert heads.any()
    shared.check(test_shared.starts(shared, store.memory))
    await store.close()


@in_virtual_time
async def test_entries_stored_during_a_sweep_survive_up_to_the_limit(monkeypatch):
    monkeypatch.setattr(sweeps, "EXEMPT_MAX", 2)
    _, store = await filled_store()
    store.sweep(Sweep())
    new = [payload(image, seed=1) for image in (0, 499, 498)]
    for made in new:
        store.put(made)
    await store.sweeps.wait()
    assert await store.read_many(store.keys()) == [made.data for made in new[:2]]
    await store.close()


@in_virtual_time
async def test_oldest_sweep_finishes_when_too_many_are_running(monkeypatch):
    monkeypatch.setattr(sweeps, "SWEEPS_MAX", 2)
    _, store = await filled_store()
    for doomed in KEYS[:3]:
        store.sweep(Sweep(lambda key, label, doomed=doomed: key == doomed, must_finish=True))
    assert len(store.sweeps.active) == 2
    await store.close()
    assert set(store.disk.tier) == set(KEYS[3:])


def test_stored_entries_do_not_lengthen_garbage_collection():
    _, memory = test_shared.store()
    memory.put(payload(0))
    stored = memory.peek(KEYS[0])
    assert not any(map(gc.is_tracked, (stored, stored.key, stored.buffer)))
    del stored
    memory.remove(KEYS[0])
    assert memory.pinned_bytes == 0
