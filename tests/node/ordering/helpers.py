"""Opens, fills and reads write logs."""

import asyncio

from edgecache.node.ordering.age_limit import AgeLimit
from edgecache.node.ordering.write_log import WriteLog
from edgecache.node.tiers.disk.executors import InlineExecutor

from tests.factories import new_order


def opened(directory, removals=None):
    order, log = (
        new_order(1, has_cloud=True),
        WriteLog(lambda: directory, InlineExecutor(), removals),
    )
    log.open(order, AgeLimit(None))
    order.tombstones.check()
    return order, log


def write(order, number):
    order.apply(issued := order.issue([number.to_bytes(32, "big")], 0))
    order.outbox.add([(issued.names[0], issued.stamp)])


def rows(table):
    return {name: stamp for found, _ in table.scan() for name, stamp, _ in found}


async def flushed():
    await asyncio.sleep(0)
    return True
