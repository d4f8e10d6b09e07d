"""Compares the resident memory of three nodes with their budget while their cluster grows and is used.

    python -m benchmarks.node.memory_budget [--memory-mib N] [ENTRIES]

The entries are random vectors of shape (1, 768), stored as fills with two replicas. Each row is for the node with the
highest peak, after the pause in which it returns free memory to the system.
"""

import argparse
import tempfile
import time
from pathlib import Path

from edgecache import SyncClient
from edgecache.common.resources import TRIM_INTERVAL_S

from benchmarks.storage.capacity import BATCH, ENCODER, TIMEOUT_S, digest, embedding
from tests.system.nodes import Nodes

FLAGS = "--disk", "4GiB", "--no-encoder", "--no-mdns", "--peer-listen", "127.0.0.1:0"


def read_mib(node, field):
    return int(Path(f"/proc/{node.process.pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def read_budget_mib(node):
    """Apply the formula in docs/storage.md."""
    with SyncClient(node.url) as cache:
        stats = cache.stats()
    return 80 + (1.25 * stats["given_bytes"] + stats["index_bytes"]) / 2**20


def print_row(phase, members):
    time.sleep(TRIM_INTERVAL_S + 2)
    node = max(members, key=lambda member: read_mib(member, "VmHWM"))
    figures = read_mib(node, "VmRSS"), read_mib(node, "VmHWM"), read_budget_mib(node)
    print(f"| {phase} |", *(f"{figure:.0f} MiB |" for figure in figures), flush=True)


def measure(members, count):
    print("| After | RSS | Peak so far | Budget |\n|---|--:|--:|--:|")
    print_row("Startup", members)
    with SyncClient(members[0].url, timeout_s=TIMEOUT_S, encoder=ENCODER, version="1") as cache:
        for start in range(0, count, BATCH):
            numbers = range(start, min(start + BATCH, count))
            results = cache.put_many(((digest(number), embedding(number)) for number in numbers), fill=True)
            assert all(isinstance(copies, int) and copies > 0 for copies in results)
        print_row(f"Storing {count:,} entries", members)
        assert all(cache.get(digest(number)) for number in range(0, count, 20))
        print_row("Reading every twentieth", members)
        assert sum(1 for _ in cache.entries()) == count
        print_row("Listing all", members)
        assert not cache.similar(digest(0)).warning
        print_row("Searching", members)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("entries", type=int, nargs="?", default=400_000)
    parser.add_argument("--memory-mib", type=int, default=128)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        nodes, flags = Nodes(Path(directory)), (*FLAGS, "--memory", f"{arguments.memory_mib}MiB")
        try:
            first = nodes.start(*flags)
            members = [first, *(nodes.start(*flags, "--seed", first.peer) for _ in range(2))]
            for member in members:
                member.until_members(3)
            measure(members, arguments.entries)
        finally:
            nodes.kill_all()


if __name__ == "__main__":
    main()
