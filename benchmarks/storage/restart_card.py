"""The `--card` part of `benchmarks.storage.restart`: a real node boots from a full cache on an emulated SD card.

The real disk tier fills the card on virtual time. It then stores an entry per second between random hits for hours, and
loses power when the saved index is most outdated, which is just before a save. Finally, the node clears the cache while
another program syncs small records.
"""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
import tempfile
import time
from hashlib import sha256
from pathlib import Path

import numpy as np
from edgecache.common.disk_index import count_indexable_entries
from edgecache.node.tiers.disk.disk_store import DiskStore
from edgecache.node.tiers.disk.executors import InlineExecutor
from edgecache.node.tiers.disk.files import RealDirectory
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.machines.virtual_time import run

from tests.system.nodes import CLIENT, Nodes, RunningNode, until

from .card import Card, insert_card

SHAPES = {"1KB": (1, 768), "25KB": (64, 384), "100KB": (257, 384)}
MEMORY_BYTES = 64 * 1024**2
ENCODER = EncoderIdentity.declared("bench", "1")
HITS_PER_S = 3
HOUR_S, DAY_S = 3600, 86_400
CLEAR_S = 30


class _CuttingDirectory(RealDirectory):
    """Cuts the power when a save of the index begins, once it `is_armed`."""

    def __init__(self, card: Card) -> None:
        super().__init__(card.path / "node/features")
        self.is_armed = False
        self._card = card

    def remove(self, name: str) -> None:
        if self.is_armed and name == "probe":  # A literal, so that this also runs on releases without the index.
            self._card.state.is_cut = True
        super().remove(name)


class _Board:
    """A device whose cache is on `card`."""

    def __init__(self, card: Card, nodes: Nodes, shape: tuple[int, int], disk_bytes: int) -> None:
        self._card = card
        self._nodes = nodes
        self._disk_bytes = disk_bytes
        self._values = np.random.default_rng(0).standard_normal(shape, np.float32)
        self._rng = random.Random(0)
        self._keys: list[bytes] = []

    async def _open(self, directory: RealDirectory) -> DiskStore:
        store = DiskStore(
            lambda: directory,
            self._disk_bytes,
            threads=InlineExecutor(),
            entries_max=count_indexable_entries(MEMORY_BYTES),
            now=asyncio.get_running_loop().time,
        )
        store.start()
        await store.ready()
        return store

    def _put(self, store: DiskStore) -> None:
        key = FeatureKey(sha256(b"%d" % len(self._keys)).digest(), ENCODER)
        self._keys.append(key.packed)
        assert store.put(key.packed, payloads.encode(self._values, key).data)

    async def fill(self) -> None:
        """Fill the cache, read it in random order so that evictions are scattered, and stop cleanly."""
        store = await self._open(_CuttingDirectory(self._card))
        while not store.evictions:
            self._put(store)
            await store.wait_for_backlog()
        await store.flush()
        for key in self._rng.sample(self._keys, len(self._keys)):
            store.touch(key)
        await store.close()
        print(f"  {len(store):,} entries", flush=True)

    async def store_until_power_cut(self) -> None:
        directory = _CuttingDirectory(self._card)
        store = await self._open(directory)
        duration_s = max(2 * HOUR_S, len(store) // 15)  # This includes at least one save of the index.
        before = self._card.work()
        await self._store_for(store, duration_s)
        daily_bytes = self._card.work(before).written_bytes * DAY_S / duration_s
        await asyncio.sleep(HOUR_S)
        settled_bytes = store.written_bytes
        await asyncio.sleep(DAY_S)
        print(f"  a day writes {daily_bytes / 1e9:.3f} GB, or {store.written_bytes - settled_bytes} bytes if idle")
        await self._store_for(store, 60)
        directory.is_armed = True
        await self._store_for(store, duration_s)
        self._card.state.is_cut = True
        await store.close()

    async def _store_for(self, store: DiskStore, duration_s: int) -> None:
        for _ in range(duration_s):
            if self._card.state.is_cut:
                return
            self._put(store)
            for key in self._rng.choices(self._keys, k=HITS_PER_S):
                store.touch(key)
            await asyncio.sleep(1)

    def boot(self, label: str) -> RunningNode:
        """Start a node with a cold page cache, and print the card's work until its first hit."""
        self._card.reboot()
        self._card.state.is_slow = True
        before = self._card.work()
        node = self._nodes.start(
            *("--name", "bench", "--data-dir", str(self._card.path / "node"), "--memory", f"{MEMORY_BYTES >> 20}MiB"),
            *("--disk", f"{self._disk_bytes >> 20}MiB", "--no-mdns", "--no-encoder", "--peer-listen", "127.0.0.1:0"),
        )
        path = f"/v1/features/{self._keys[-10][:32].hex()}?encoder=bench&version=1"
        until(lambda: node.get(path).status == 200, "the first hit", timeout_s=600)
        work = self._card.work(before)
        print(f"  {label}: {work.reads:,.0f} reads, {work.read_bytes / 1e6:.1f} MB, {work.busy_s:.2f} s", flush=True)
        self._card.state.is_slow = False
        return node

    def clear(self, node: RunningNode) -> None:
        """Print the card time of another program's longest sync while the node erases."""
        self._card.state.is_slow = True
        command = [sys.executable, "-c", CLIENT, "clear", "--yes", "--encoder", "bench", "--url", node.url]
        waits_s = []
        start = self._card.work()
        with subprocess.Popen(command, stdout=subprocess.DEVNULL), (self._card.path / "other").open("ab", 0) as file:
            deadline = time.monotonic() + CLEAR_S
            while time.monotonic() < deadline:
                before = self._card.work()
                file.write(bytes(4096))
                os.fsync(file.fileno())
                waits_s.append(self._card.work(before).busy_s)
                time.sleep(0.2)
            written_mb = self._card.work(start).written_bytes / 1e6
            self._card.state.is_slow = False
        print(f"  the longest sync beside a clear: {max(waits_s):.2f} s, with {written_mb:.0f} MB written", flush=True)


def measure_card(size: str, disk_bytes: int) -> None:
    """Print the figures for one of the entry sizes in `SHAPES`."""
    print(f"Entries of {size}, with the card's work until the first hit", flush=True)
    with insert_card() as card, tempfile.TemporaryDirectory() as temporary:
        nodes = Nodes(Path(temporary))
        board = _Board(card, nodes, SHAPES[size], disk_bytes)
        try:
            run(board.fill())
            board.boot("after a clean stop").terminate()
            run(board.store_until_power_cut())
            board.clear(board.boot("after a power cut"))
        finally:
            nodes.kill_all()
