"""Background replicas wait their turn only on a connection that has fallen behind."""

import asyncio

from edgecache.node.peers.replication.send_windows import BACKLOG_S, WINDOW_BYTES, SendWindows
from edgecache.simulations.machines.virtual_time import in_virtual_time


class Sender:
    def __init__(self):
        self.now = asyncio.get_running_loop().time
        self.began_at = self.now()
        self.windows = SendWindows(self.now)

    async def send(self, delay_s, duration_s, nbytes=WINDOW_BYTES, node="a"):
        """Offer a transfer after `delay_s`, and return when it has started."""
        await asyncio.sleep(delay_s)
        async with self.windows.turn(node, nbytes):
            started_at = self.now() - self.began_at
            await asyncio.sleep(duration_s)
        return round(started_at, 2)


@in_virtual_time
async def test_fast_connection_is_not_limited():
    sender = Sender()
    delays_s = [number / 100 for number in range(100)]
    assert await asyncio.gather(*(sender.send(delay_s, BACKLOG_S / 2) for delay_s in delays_s)) == delays_s


@in_virtual_time
async def test_transfers_to_a_slow_peer_start_in_order_and_hold_up_no_other_peer():
    send = Sender().send
    starts = await asyncio.gather(send(0, 5), send(1, 5), send(2, 5, nbytes=1), send(3, 5), send(4, 5, node="b"))
    assert starts == [0, 5, 10, 10, 4]


@in_virtual_time
async def test_canceled_transfers_give_up_their_places():
    send = Sender().send
    sending, waiting, last = (asyncio.create_task(send(delay_s, 60)) for delay_s in (0, 1, 2))
    await asyncio.sleep(3)
    waiting.cancel()
    await asyncio.sleep(1)
    sending.cancel()
    assert await last == 4
    assert await send(0, 1) == 64


@in_virtual_time
async def test_connection_that_has_recovered_catches_up_with_a_steady_stream():
    send = Sender().send
    delays_s = [1 + number / 50 for number in range(200)]
    starts = await asyncio.gather(send(0, 2), *(send(delay_s, 0.1) for delay_s in delays_s))
    assert starts[-50:] == [round(delay_s, 2) for delay_s in delays_s[-50:]]
