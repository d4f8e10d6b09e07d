"""The race between the local encoder and the peers."""

import asyncio
import gc
from unittest.mock import Mock

from edgecache.node.lookup.race import EncodeRace, _EncodeNow
from edgecache.simulations.machines.virtual_time import in_virtual_time


@in_virtual_time
async def test_fetch_that_gives_up_as_the_search_is_canceled_logs_nothing():
    loop, logged = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda loop, context: logged.append(context["message"]))
    race = EncodeRace(Mock(), Mock(), Mock(), accepts=Mock(), name="n0", now=loop.time)
    race._encode_finish_time = lambda state: 0.0

    async def give_up(state, node, timeout_s):
        loop.call_soon(search.cancel)  # The local encode has finished.
        raise _EncodeNow

    race._fetch_from = give_up
    search = asyncio.ensure_future(race._fetch_hedged(Mock(lease_wait_until=0.0), ["n1"], loop.time() + 1))
    await asyncio.gather(search, return_exceptions=True)
    search = None
    await asyncio.sleep(1)
    gc.collect()
    assert logged == []
