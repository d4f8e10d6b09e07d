"""Measures what an entry costs a cluster of real nodes, beside Redis with one acknowledged replica.

    python -m benchmarks.cluster.cost [--nodes N ...] [--rounds N]

Entries are embeddings of 768 values. The cost is the CPU time of the client and all servers, including their idle work.
Neither side writes to disk. The two take turns, and each figure is the median of its rounds.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from statistics import median

import edgecache
import numpy as np
import redis
from edgecache.protocol.keys import digest_of

from benchmarks.support import report, servers
from benchmarks.support.servers import Server

DIM = 768
PUT_BATCH, GET_BATCH = 256, 32
ENTRIES_PER_ROUND = 1024
SINGLES_PER_ROUND = 128
SETTLE_S = 12.0  # Nodes rebalance ten seconds after the last one has joined.
JOIN_TIMEOUT_S = 120.0

_ROWS = np.random.default_rng(0).standard_normal((ENTRIES_PER_ROUND, DIM), np.float32)
_numbers = itertools.count()

Operation = Callable[[Sequence[bytes]], object]


@contextlib.contextmanager
def cluster(size: int) -> Iterator[list[Server]]:
    """Run `size` nodes that have all met."""
    with contextlib.ExitStack() as stack:
        nodes: list[Server] = []
        for _ in range(size):
            seed = ("--seed", "{}:{}".format(*nodes[0].address)) if nodes else ()
            nodes.append(stack.enter_context(servers.node("--disk", "0", *seed, memory="256MiB")))
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        while min(map(_count_members, nodes)) < size:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{size} nodes did not form a cluster within {JOIN_TIMEOUT_S:.0f} s")
            time.sleep(0.5)
        time.sleep(SETTLE_S)
        yield nodes


@contextlib.contextmanager
def replicated_redis() -> Iterator[tuple[redis.Redis, list[Server]]]:
    """Run a primary and its replica, and yield a client of the primary."""
    with servers.redis() as primary, servers.redis() as replica, redis.Redis(*primary.address) as client:
        client.config_set("repl-diskless-sync-delay", 0)
        with redis.Redis(*replica.address) as follower:
            follower.config_set("repl-diskless-load", "swapdb")  # Otherwise it writes a file to the current directory.
            follower.replicaof(*map(str, primary.address))
        client.set("ready", 1)
        assert client.wait(1, round(1000 * JOIN_TIMEOUT_S)) == 1
        yield client, [primary, replica]


def _url(node: Server) -> str:
    return "http://{}:{}".format(*node.http)


def _count_members(node: Server) -> int:
    with urllib.request.urlopen(f"{_url(node)}/v1/cluster") as response:
        return sum(member["state"] == "alive" for member in json.load(response)["members"])


def _new_keys(count: int) -> list[bytes]:
    return [digest_of(b"%d" % next(_numbers)) for _ in range(count)]


def _cost_s(operation: Operation, keys: Sequence[bytes], batch: int, used: Sequence[Server]) -> float:
    """Return the CPU time per key of calling `operation` with batches of `keys`."""
    batches = [keys[start : start + batch] for start in range(0, len(keys), batch)]
    before_s, started_s = sum(server.processor_s() for server in used), time.process_time()
    for each in batches:
        operation(each)
    client_s = time.process_time() - started_s
    return (client_s + sum(server.processor_s() for server in used) - before_s) / len(keys)


def measure(size: int, rounds: int) -> Iterator[list[str]]:
    """Yield a table row for each operation on `size` nodes."""
    with contextlib.ExitStack() as stack:
        nodes, (primary, replicas) = stack.enter_context(cluster(size)), stack.enter_context(replicated_redis())
        writer, reader = (
            stack.enter_context(edgecache.SyncClient(_url(node), encoder="mine", version="1")) for node in nodes[:2]
        )

        def put_many(keys: Sequence[bytes]) -> None:
            assert all(isinstance(n, int) and n >= 2 for n in writer.put_many(zip(keys, _ROWS, strict=False)))

        def fill(keys: Sequence[bytes]) -> None:
            writer.put(keys[0], _ROWS[0], fill=True)

        def set_many(keys: Sequence[bytes]) -> None:
            primary.mset({key: row.tobytes() for key, row in zip(keys, _ROWS, strict=False)})
            assert primary.wait(1, 5000) == 1

        def get_many(keys: Sequence[bytes]) -> None:
            found = reader.get_many(keys)
            assert len(found) == len(keys)
            assert found[keys[0]].source == "peer"

        def mget(keys: Sequence[bytes]) -> None:
            assert len([np.frombuffer(value, np.float32) for value in primary.mget(keys)]) == len(keys)

        def store_on_peers(count: int) -> list[bytes]:
            """Return new keys that are in Redis and on other nodes than the reader's."""
            remote: list[bytes] = []
            while len(remote) < count:
                put_many(keys := _new_keys(PUT_BATCH))
                set_many(keys)
                remote += [key for key in keys if (place := reader.held(key)) and place.source == "peer"]
            return remote[:count]

        cases: list[tuple[str, Operation, Operation, int, int, Callable[[int], list[bytes]]]] = [
            ("`put`", lambda keys: writer.put(keys[0], _ROWS[0]), set_many, 1, SINGLES_PER_ROUND, _new_keys),
            ("`put(fill=True)`", fill, set_many, 1, SINGLES_PER_ROUND, _new_keys),
            (f"`put_many` of {PUT_BATCH}", put_many, set_many, PUT_BATCH, ENTRIES_PER_ROUND, _new_keys),
            (f"`get_many` of {GET_BATCH} from peers", get_many, mget, GET_BATCH, ENTRIES_PER_ROUND, store_on_peers),
        ]
        for title, ours, theirs, batch, count, prepare in cases:
            servers.touch_free_memory()
            costs = []
            for _ in range(rounds + 1):  # The first round warms up.
                keys = prepare(count)
                costs.append((_cost_s(ours, keys, batch, nodes), _cost_s(theirs, keys, batch, replicas)))
            medians = [report.seconds(median(column)) for column in zip(*costs[1:], strict=True)]
            yield [title, str(size), *medians, f"{median(a / b for a, b in costs[1:]):.1f}"]


def main() -> None:
    """Read the command line, measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster.cost", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 8, 20], metavar="N", help="default: 3 8 20")
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    if min(options.nodes) < 3:
        parser.error(f"--nodes {min(options.nodes)}: with fewer than 3, every node has every entry")
    servers.retain_freed_memory()
    rows = sorted((row for size in options.nodes for row in measure(size, options.rounds)), key=lambda row: row[0])
    print(report.provenance(parser.prog, time.strftime("%Y-%m-%d", time.gmtime()), servers.versions()))
    print(report.Table("CPU time per entry", ["Call", "Nodes", "edgecache", "Redis", "Ratio"], rows).markdown())


if __name__ == "__main__":
    main()
