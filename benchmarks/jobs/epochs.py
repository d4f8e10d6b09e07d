"""Measures the cost of reading a data set in shuffled epochs, if it is five times as large as a node's memory.

    python -m benchmarks.jobs.epochs [--nodes 1 3] [--features tokens pooled] [--batches 32 1] [--profile]

Batches are read by the `Dataset` in docs/python.md, and every reader returns torch tensors.
The CPU time is that of the client and all servers. Redis has the same features in memory, and `.npy` files have them
in the page cache, both as float32. The three take turns within each epoch. The nodes' disks are in the page cache too.
With three nodes, another device has stored the data set, so a third of the first epoch comes from peers.

Function calls are counted on all nodes in a third epoch, because the profiler slows them down. To measure another
release, run this command with the Python of an environment that has it.
"""

from __future__ import annotations

import argparse
import ast
import itertools
import random
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import numpy as np
import redis
import torch
from edgecache import SyncClient
from torch.utils.data import Dataset

from benchmarks.support import call_counter, report, servers

MANUAL = Path(__file__).parents[2] / "docs/python.md"
DATA_SET_MEMORIES = 5
SHAPES = {"tokens": (257, 384), "pooled": (1, 768)}
MEMORY = {"tokens": "48MiB", "pooled": "4MiB"}
TURN_ENTRIES = 256
REBALANCE_S = 12  # Nodes rebalance ten seconds after the last one has joined.
DISTINCT_ARRAYS = 61


class Reader(NamedTuple):
    read: Callable[[list[str]], list[torch.Tensor]]
    processes: Sequence[servers.Server] = ()

    def measure_server_s(self) -> float:
        return sum(process.processor_s() for process in self.processes)


def split(keys: list[str], size: int) -> Iterator[list[str]]:
    return (keys[start : start + size] for start in range(0, len(keys), size))


def connect(node: servers.Server) -> SyncClient:
    return SyncClient("http://{}:{}".format(*node.http), encoder="bench", version="1")


def create_data_set(client: SyncClient, digests: list[str]) -> Dataset:
    """Return an instance of the manual's own class, so that this benchmark measures what its readers run."""
    blocks = re.findall(r"```python\n(.*?)```", MANUAL.read_text(encoding="utf-8"), re.DOTALL)
    (example,) = [block for block in blocks if "class CachedFeatures" in block]
    (definition,) = [node for node in ast.parse(example).body if isinstance(node, ast.ClassDef)]
    scope = {"cache": client, "Dataset": Dataset}
    exec(ast.unparse(definition), scope)  # noqa: S102
    return scope["CachedFeatures"](digests)


def start_nodes(stack: ExitStack, count: int, kind: str, folder: Path, has_nowait: bool) -> list[servers.Server]:
    prelude = f"from benchmarks.support import call_counter; call_counter.install({str(folder)!r})"
    if not has_nowait:
        prelude = f"import os; vars(os).pop('RWF_NOWAIT', None); {prelude}"
    nodes: list[servers.Server] = []
    for _ in range(count):
        seeds = ["--seed={}:{}".format(*node.address) for node in nodes]
        nodes.append(stack.enter_context(servers.node("--disk=1GiB", *seeds, memory=MEMORY[kind], prelude=prelude)))
    if count > 1:
        time.sleep(REBALANCE_S)
    return nodes


def store_data_set(node: servers.Server, kind: str) -> dict[str, np.ndarray]:
    """Store entries until there are five for each one that the node's memory holds, and return them."""
    arrays = itertools.cycle(np.random.default_rng(0).standard_normal((DISTINCT_ARRAYS, *SHAPES[kind]), np.float32))
    entries: dict[str, np.ndarray] = {}
    with connect(node) as client:
        while len(entries) <= DATA_SET_MEMORIES * client.stats()["items"]:
            batch = {sha256(b"%d" % (len(entries) + number)).hexdigest(): next(arrays) for number in range(64)}
            client.put_many(batch, fill=True)
            entries |= batch
    return entries


def create_readers(
    stack: ExitStack, nodes: list[servers.Server], entries: dict[str, np.ndarray], folder: Path
) -> list[Reader]:
    """Return readers for edgecache, Redis and files."""
    assert redis.utils.HIREDIS_AVAILABLE, "install hiredis, without which redis-py is slower"
    client = stack.enter_context(connect(nodes[0]))
    servers.wait_for_shared_memory(client)
    server = stack.enter_context(servers.redis())
    rival = stack.enter_context(redis.Redis(*server.address))
    for key, array in entries.items():
        rival.set(key, array.tobytes())
        np.save(folder / key, array)
    shape = next(iter(entries.values())).shape
    data_set = create_data_set(client, list(entries))
    indexes = {key: index for index, key in enumerate(entries)}

    def read_ours(keys: list[str]) -> list[torch.Tensor]:
        if len(keys) == 1:
            return [client.get(keys[0]).tensor]
        return data_set.__getitems__([indexes[key] for key in keys])

    def read_redis(keys: list[str]) -> list[torch.Tensor]:
        values = rival.mget(keys) if len(keys) > 1 else [rival.get(keys[0])]
        return [torch.from_numpy(np.frombuffer(value, np.float32).reshape(shape).copy()) for value in values]

    def read_files(keys: list[str]) -> list[torch.Tensor]:
        return [torch.from_numpy(np.load(f"{folder}/{key}.npy")) for key in keys]

    return [Reader(read_ours, nodes), Reader(read_redis, [server]), Reader(read_files)]


def run_epoch(readers: list[Reader], entries: dict[str, np.ndarray], batch_size: int, seed: int) -> list[float]:
    """Return each reader's CPU time per entry in µs. It includes what its servers do during the others' turns."""
    totals_s = [-reader.measure_server_s() for reader in readers]
    for turn in split(random.Random(seed).sample(list(entries), len(entries)), TURN_ENTRIES):
        for index, reader in enumerate(readers):
            started_s = time.process_time()
            for batch in split(turn, batch_size):
                arrays = reader.read(batch)
                assert len(arrays) == len(batch)
            totals_s[index] += time.process_time() - started_s
            assert np.allclose(arrays[-1][0].numpy(), entries[turn[-1]][0], atol=0.1)
    pairs = zip(totals_s, readers, strict=True)
    return [1e6 * (total_s + reader.measure_server_s()) / len(entries) for total_s, reader in pairs]


def count_disk_hits(node: servers.Server) -> int:
    with connect(node) as client:
        return client.stats()["hits"]["disk"]


def measure(count: int, kind: str, batch_size: int, *, prints_profile: bool, has_nowait: bool) -> list[str]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = start_nodes(stack, count, kind, folder, has_nowait)
        entries = store_data_set(nodes[-1], kind)
        readers = create_readers(stack, nodes, entries, folder)
        first = run_epoch(readers, entries, batch_size, seed=1)
        disk_hits = count_disk_hits(nodes[0])
        started_s = readers[0].measure_server_s()
        second = run_epoch(readers, entries, batch_size, seed=2)
        nodes_us = 1e6 * (readers[0].measure_server_s() - started_s) / len(entries)
        assert count_disk_hits(nodes[0]) - disk_hits > len(entries) / 2, "most entries did not come from the disk"
        with call_counter.profile([node.pid for node in nodes], folder) as calls:
            run_epoch(readers[:1], entries, batch_size, seed=3)
    if prints_profile:
        calls.sort_stats("calls").print_stats(80)
    return [
        str(count),
        "{} × {}".format(*SHAPES[kind]),
        "`get`" if batch_size == 1 else f"`get_many` of {batch_size}",
        *(f"{each:,.0f}" for each in (first[0], second[0], nodes_us, *second[1:])),
        f"{second[0] / second[1]:.2f}",
        f"{calls.total_calls / len(entries):,.0f}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3])
    parser.add_argument("--features", choices=SHAPES, nargs="+", default=list(SHAPES))
    parser.add_argument("--batches", type=int, nargs="+", default=[32, 1], help="1 uses get instead of get_many")
    parser.add_argument("--profile", action="store_true", help="list the most frequent calls")
    parser.add_argument("--without-nowait", action="store_true", help="hide os.RWF_NOWAIT, which conda's Python lacks")
    options = parser.parse_args()
    servers.retain_freed_memory()
    cases = itertools.product(options.nodes, options.features, options.batches)
    rows = [measure(*case, prints_profile=options.profile, has_nowait=not options.without_nowait) for case in cases]
    headings = (
        "Nodes",
        "Features",
        "Call",
        "Epoch 1",
        "Epoch 2",
        "In nodes",
        "redis-py",
        "`.npy`",
        "Epoch 2 ÷ redis-py",
        "Calls",
    )
    print(report.Table(f"CPU time per entry in µs, on {report.processor()}", headings, rows).markdown())


if __name__ == "__main__":
    main()
