"""Reused frames reach the node in batches, and no failure reaches the stream."""

import asyncio
import json

from edgecache import NoNodeAnswers
from edgecache.client.video.frame_reuse.reporter import CLOSE_TIMEOUT_S, INTERVAL_S, ReuseReporter
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.fakes import OWN


class Node:
    def __init__(self):
        self.batches = []
        self.delay_s = 0
        self.is_down = False

    async def request(self, method, path, parse, *, headers, body):
        await asyncio.sleep(self.delay_s)
        if self.is_down:
            raise NoNodeAnswers("it is down")
        self.batches.append(json.loads(body)["frames"])


@in_virtual_time
async def test_frames_are_reported_in_batches_and_on_closing_and_a_failed_batch_is_dropped():
    reporter = ReuseReporter(node := Node())
    for frames, node.is_down in (30, False), (20, True):
        for _ in range(frames):
            reporter.record(OWN)
        await asyncio.sleep(2 * INTERVAL_S)
    node.is_down = False
    reporter.record(OWN)
    await reporter.close()
    assert node.batches == [30, 1]


@in_virtual_time
async def test_hung_node_does_not_delay_closing():
    reporter, now = ReuseReporter(node := Node()), asyncio.get_running_loop().time
    node.delay_s = 60
    reporter.record(OWN)
    started = now()
    await reporter.close()
    assert now() - started < 2 * CLOSE_TIMEOUT_S
