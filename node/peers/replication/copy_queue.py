"""Queues background copies by member, so that a slow member does not hold up the others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING

from ....common.tasks import Job, TaskSet
from ....protocol.messages import KEYS_MAX

if TYPE_CHECKING:
    from ...discovery.node_id import NodeId

QUEUED_KEYS_MAX = 65_536  # For all members together. Callers check this before they add a batch.


class CopyQueue:
    """Runs one task for each member that has keys waiting, and passes them to `send` in order."""

    def __init__(self, name: str, send: Callable[[NodeId, list[bytes]], Awaitable[None]]) -> None:
        self._send = send
        self._keys: dict[NodeId, dict[bytes, None]] = {}
        self._tasks: TaskSet[None] = TaskSet()
        self._job = Job(name)

    def __len__(self) -> int:
        return sum(map(len, self._keys.values()))

    def count(self, node: NodeId) -> int:
        """Return the number of keys for `node`, including those that are being sent."""
        return len(self._keys.get(node, ()))

    def add(self, node: NodeId, keys: Iterable[bytes]) -> None:
        if node not in self._keys:
            self._keys[node] = {}
            self._tasks.start(self._drain(node, self._keys[node]))
        self._keys[node].update(dict.fromkeys(keys))

    def clear(self) -> None:
        """Drop all keys. A call of `send` that is running continues."""
        self._keys.clear()

    async def _drain(self, node: NodeId, waiting: dict[bytes, None]) -> None:
        while self._keys.get(node) is waiting:
            batch = list(islice(waiting, KEYS_MAX))
            if not batch:
                del self._keys[node]
                return
            with self._job:
                await self._send(node, batch)
            for key in batch:
                del waiting[key]
            await asyncio.sleep(0)  # `send` does not wait for a member that is full or unavailable.

    async def close(self) -> None:
        await self._tasks.close()
