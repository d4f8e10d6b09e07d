"""The feed stops reporting requests to the prefetcher at shutdown."""

import asyncio
from unittest.mock import Mock

from edgecache.node.lookup.prefetch.feed import FLUSH_DELAY_S, PrefetchFeed
from edgecache.simulations.machines.virtual_time import in_virtual_time


@in_virtual_time
async def test_closed_feed_reports_nothing_even_if_an_earlier_flush_is_still_scheduled():
    feed = PrefetchFeed(observe := Mock())
    feed.report_later("camera", b"first")
    feed.report("camera", [b"second"])
    feed.report_later("camera", b"third")
    feed.close()
    await asyncio.sleep(2 * FLUSH_DELAY_S)
    assert [call.args[1] for call in observe.call_args_list] == [b"first", b"second"]
