"""An encode races with a disk that is still opening."""

import asyncio

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.lookup.results import FoundFeatures, LookupOptions
from edgecache.node.lookup.tier_reader import DISK_OPEN_TIMEOUT_S, TierReader
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol.errors import EncoderUnavailable
from edgecache.protocol.features import Source
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.factories import new_store
from tests.fakes import FakeTier
from tests.node.tiers.helpers import Harness

from .helpers import KEY, PAYLOAD


@in_virtual_time
async def test_race_with_the_disk_leaves_no_task_and_needs_none_once_the_disk_is_open():
    async def encode():
        return asyncio.current_task()

    store = new_store(MemoryStore(1 << 20, LRU()), disk=FakeTier())
    reader = TierReader(store, "node")
    assert await reader.race_with_disk(encode(), KEY, LookupOptions(None)) is asyncio.current_task()
    store.disk_gate.start_opening()
    await reader.race_with_disk(encode(), KEY, LookupOptions(None))
    await asyncio.sleep(0.001)
    assert len(asyncio.all_tasks()) == 1


@pytest.mark.parametrize(
    ("opens_s", "is_stored", "is_failing", "source", "elapsed_s"),
    [
        (1, True, False, Source.DISK, 1),
        (1, False, False, Source.ENCODER, 2),
        (3, True, False, Source.ENCODER, 2),
        (3, True, True, Source.DISK, 3),
        (99, True, True, None, DISK_OPEN_TIMEOUT_S),
    ],
)
@in_virtual_time
async def test_delegated_encode_races_with_a_disk_that_is_opening(opens_s, is_stored, is_failing, source, elapsed_s):
    async def encode():
        await asyncio.sleep(2)
        finished.append(True)
        if is_failing:
            raise EncoderUnavailable("no worker")
        return FoundFeatures(PAYLOAD, Source.ENCODER, "worker")

    store, loop, finished = Harness().tiers, asyncio.get_running_loop(), []
    if is_stored:
        store.disk.tier.entries[KEY.packed] = bytes(PAYLOAD.data)
    store.disk_gate.start_opening()
    started, timer = loop.time(), loop.call_later(opens_s, store.disk_gate.open)
    race = TierReader(store, "node").race_with_disk(encode(), KEY, LookupOptions(None))
    (found,) = await asyncio.gather(race, return_exceptions=True)
    assert isinstance(found, EncoderUnavailable) if source is None else found.source is source
    assert loop.time() - started == pytest.approx(elapsed_s, abs=0.01)
    timer.cancel()
    await asyncio.sleep(2)
    assert bool(finished) == (elapsed_s >= 2)
