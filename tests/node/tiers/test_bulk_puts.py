"""Bulk puts bypass a full memory tier, and their tombstones are replayed in bulk."""

import asyncio
import random

from edgecache.node.ordering.stamp_table import StampTable
from edgecache.node.tiers.disk.queue import PutQueue
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import OLD, filled_store, payload


@in_virtual_time
async def test_bulk_put_evicts_nothing_but_replaces_values_in_memory():
    _, store = await filled_store()
    hot, new = set(store.memory.keys()), [payload(1000), OLD[0].with_stamp(1), OLD[-1].with_stamp(1)]
    for entry in new:
        assert set(store.memory.keys()) == hot
        assert store.put(entry, is_bulk=True)
        assert (await store.read(entry.key.packed)).data == entry.data
    await store.close()


@in_virtual_time
async def test_crashed_disk_writer_is_reported_and_bulk_puts_use_memory(monkeypatch):
    asyncio.get_running_loop().set_exception_handler(None)  # Only log, as a real node does.
    _, store = await filled_store()
    monkeypatch.setattr(PutQueue, "start_batch", lambda *_: 1 / 0)
    store.put(OLD[0].with_stamp(1))
    assert not await store.flush(OLD[0].key.packed)
    assert not await store.flush()
    assert "ZeroDivisionError" in store.disk.tier.last_error
    assert store.put(entry := payload(1000), is_bulk=True)
    assert entry.key.packed in store.memory
    await store.close()


def test_raising_many_stamps_equals_raising_each():
    rng, individual, bulk = random.Random(0), StampTable(), StampTable()
    digests = [rng.randbytes(32) for _ in range(500)] + [number.to_bytes(32, "big") for number in range(500)]
    for _ in range(2):
        rows = [(rng.choice(digests) + rng.choice([b"", bytes(32)]), rng.randrange(9), 1) for _ in range(2000)]
        bulk.raise_many(rows)
        for row in rows:
            individual.raise_to(*row)
        bulk.check()
        assert (bulk.checksum, len(bulk)) == (individual.checksum, len(individual))
