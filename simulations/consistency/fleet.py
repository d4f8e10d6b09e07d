"""A simulated cluster whose disks and bucket outlive its processes."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from ...node.store.cloud.cloud_tier import CloudTier
from ...node.store.cloud.object_backend import ObjectBackend
from ...node.store.cloud.queue import REMOVALS_MAX, WriteQueue
from ...node.store.disk.disk_store import DiskStore
from ...node.store.disk.executors import InlineExecutor
from ...node.validity.write_log import WriteLog
from ..cluster import Cluster
from ..machines.bucket import Bucket, BucketClient
from ..machines.memory_directory import MemoryDirectory

DISK_BYTES = 8 * 1024 * 1024  # Large enough that nothing is evicted.


class Fleet:
    """Devices that run the real disk and cloud tiers on simulated media. `options` are passed to `Cluster`."""

    def __init__(
        self, size: int, *, seed: int = 0, has_cloud: bool = False, queue_max: int = REMOVALS_MAX, **options: Any
    ) -> None:
        self.bucket = Bucket(seed)
        self.directories: defaultdict[tuple[int, str], MemoryDirectory] = defaultdict(MemoryDirectory)
        self._clients: dict[int, BucketClient] = {}
        self._has_cloud = has_cloud
        self._queue_max = queue_max
        self._rng = random.Random(f"{seed}:fleet")
        options.setdefault("encoder", lambda index: None)
        self.cluster = Cluster(
            size,
            seed=seed,
            disk=self._create_disk,
            cloud=self._create_cloud_tier,
            write_log=self._create_write_log,
            **options,
        )

    async def kill(self, index: int, *, is_power_cut: bool = False) -> None:
        """Kill a node. Nothing that it does from now on reaches its disk or the bucket."""
        for place, directory in self.directories.items():
            if place[0] == index:
                self.directories[place] = (
                    directory.after_power_cut(self._rng) if is_power_cut else directory.after_process_crash()
                )
        if index in self._clients:
            self._clients[index].is_connected = False
        await self.cluster.crash(index)

    def partition(self, *side: int) -> None:
        """Cut the devices in `side` off from the others."""
        for one in side:
            for other in range(len(self.cluster.nodes)):
                if other not in side:
                    self.cluster.network.cut(f"n{one}", f"n{other}")

    def files(self) -> Iterator[tuple[str, bytes | bytearray]]:
        """Yield the name and raw content of every file and every object."""
        yield from self.bucket.objects.items()
        for (index, _), directory in self.directories.items():
            for name in directory.names():
                yield f"{name} on n{index}", directory.open(name).content

    def _create_disk(self, index: int) -> DiskStore:
        directory, now = self.directories[index, "features"], asyncio.get_running_loop().time
        disk = DiskStore(lambda: directory, DISK_BYTES, threads=InlineExecutor(), entries_max=10_000, now=now)
        disk.start()
        return disk

    def _create_write_log(self, index: int) -> WriteLog:
        directory = self.directories[index, "writes"]
        return WriteLog(lambda: directory, InlineExecutor())

    def _create_cloud_tier(self, index: int) -> CloudTier | None:
        if not self._has_cloud:
            return None
        now = asyncio.get_running_loop().time
        client = self._clients[index] = BucketClient(self.bucket)
        queue = WriteQueue(puts_bytes_max=1024 * self._queue_max, removals_max=self._queue_max)
        return CloudTier(ObjectBackend(client, now), now=now, rng=self._rng, queue=queue)
