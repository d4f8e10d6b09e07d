"""Makes a change at one chosen `await` of an operation, which is how a guard against that change is tested."""

import asyncio
from unittest.mock import patch

BLOCKED_S = 30.0


async def interleave(operation, owner, name, change):
    """Await `operation`, and run `change()` just before its first call of the coroutine function `owner.name` returns.

    Returns the results of both. If a lock keeps `change` waiting for `BLOCKED_S` of virtual time, `operation` goes on.
    """
    original, changes = getattr(owner, name), []

    async def call(*arguments, **options):
        result = await original(*arguments, **options)
        if not changes:
            changes.append(asyncio.ensure_future(change()))
            await asyncio.wait(changes, timeout=BLOCKED_S)
        return result

    with patch.object(owner, name, call):
        result = await operation
        assert changes, f"the operation never called {name}"
        return result, await changes[0]


async def discard_tombstones(node):
    """Overflow the table of a node with `tombstones_max=16`, so that it forgets all earlier writes."""
    clock = node.order.clock
    for number in range(3):
        await node.writes.delete([bytes([number, each]) * 16 for each in range(16)])
    await asyncio.sleep(3)
    assert node.order.horizon > clock
