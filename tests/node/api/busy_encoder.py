"""Keeps a node's encoder busy."""

import asyncio

from tests.cluster import wait_until


def image(name, nbytes=0):
    return (b"\xff\xd8\xff " + name).ljust(nbytes, b"\0")


def queue_of(node):
    return node.encoders.local.find_queue(node.versions.registry.own.digest)


async def occupy(node, send):
    """Make the encoder look as if it took 100 s, and return a request that holds its only lane."""
    for _ in range(9):
        queue_of(node).costs.record_encode(100, 0)
    node.encoder.lanes = 1
    node.encoder.gate.clear()
    running = asyncio.ensure_future(send(image(b"running")))
    await wait_until(lambda: queue_of(node).depth == 1)
    return running
