"""The probe of an abandoned client leaves nothing on its event loop."""

import asyncio

from edgecache.client.transports.recovery import PROBE_INTERVAL_S, RecoveryProbe
from edgecache.simulations.machines.virtual_time import in_virtual_time


class Owner:
    async def probe(self):
        return True


@in_virtual_time
async def test_abandoned_client_starts_no_task_that_a_closing_loop_would_destroy():
    started = []

    def create_task(loop, work, **options):
        started.append(work)
        return asyncio.Task(work, loop=loop, **options)

    asyncio.get_running_loop().set_task_factory(create_task)
    kept, abandoned = Owner(), Owner()
    RecoveryProbe(kept.probe).schedule()
    RecoveryProbe(abandoned.probe).schedule()
    del abandoned
    await asyncio.sleep(2 * PROBE_INTERVAL_S)
    assert len(started) == 1
