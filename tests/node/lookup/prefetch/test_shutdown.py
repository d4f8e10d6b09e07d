"""Prefetching follows the size of memory, and nothing of it outlasts a shutdown."""

import asyncio
from unittest.mock import Mock

from edgecache.node.lookup.prefetch import runner
from edgecache.node.lookup.prefetch.feed import FLUSH_DELAY_S, PrefetchFeed
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.spies import watch

from .test_runner import NEXT, TOUR, train_prefetcher


@in_virtual_time
async def test_closed_feed_reports_nothing_even_if_an_earlier_flush_is_still_scheduled():
    feed = PrefetchFeed(observe := Mock())
    feed.report_later("camera", b"first")
    feed.report("camera", [b"second"])
    feed.report_later("camera", b"third")
    feed.close()
    await asyncio.sleep(2 * FLUSH_DELAY_S)
    assert [call.args[1] for call in observe.call_args_list] == [b"first", b"second"]


@in_virtual_time
async def test_closing_cancels_the_fetches_in_flight(monkeypatch):
    async def hang(*arguments):
        await asyncio.Event().wait()

    monkeypatch.setattr(runner, "fetch_in_background", hang)
    async with LocalCluster() as cluster:
        train_prefetcher(node := await cluster.start())
        node.prefetcher.on_request("camera", TOUR[0].key.packed)
        await asyncio.sleep(1)
        await node.prefetcher.close()
        assert node.prefetcher.counters()["sequence"]["absent"] == 1


@in_virtual_time
async def test_prefetch_needs_memory_and_records_the_cost_of_its_transfer(monkeypatch):
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        await asyncio.sleep(100)
        train_prefetcher(node)
        peer.store.put(NEXT)
        stores = watch(monkeypatch, node.local_writer, "store")
        for capacity_bytes in 0, 1 << 20:
            assert not stores.called
            node.prefetcher.set_capacity(capacity_bytes)
            node.prefetcher.on_request("camera", TOUR[0].key.packed)
            await asyncio.sleep(0.1)
        assert 0 <= stores.call_args.kwargs["cost_s"] < 1
