"""Measures the resident memory of an encrypted peer connection, on the side that dials and on a node that accepts.

python -m benchmarks.cluster.connections [--count N]

Each connection has carried one 196 × 768 entry. `connection_pool.LINK_BYTES` comes from the sum of both sides.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
from pathlib import Path

import numpy as np
from edgecache import SyncClient
from edgecache.common.network.cluster_key import create_key_file, read_keys
from edgecache.common.network.local import ClientDialer
from edgecache.common.network.peer_connection import dial
from edgecache.protocol import messages

from benchmarks.support import servers

DIGEST, WARM_UP = bytes(32), 10


def read_resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def measure(node: servers.Server, key: Path, count: int) -> list[float]:
    dialer, connections, pids = ClientDialer(read_keys(key)), [], (os.getpid(), node.pid)
    hello = messages.Hello(1, "bench", dialer.id, "1", "bench", "", 0, "", 0, 0, messages.CAPABILITIES)
    for number in range(WARM_UP + count):
        if number == WARM_UP:
            before = list(map(read_resident_bytes, pids))
        connections.append(connection := await dial(dialer, hello, node.address))
        response = await connection.request(messages.ClientGet(DIGEST, "bench", "1"), 5.0)
        assert isinstance(response.response, messages.Found)
    return [(read_resident_bytes(pid) - first) / count for pid, first in zip(pids, before, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster.connections", description=__doc__)
    parser.add_argument("--count", type=int, default=200)
    count = parser.parse_args().count
    with tempfile.TemporaryDirectory() as folder:
        create_key_file(key := Path(folder, "cluster.key"))
        with servers.node("--cluster-key", str(key), "--cluster", "bench") as node:
            with SyncClient("http://{}:{}".format(*node.http), encoder="bench", version="1") as client:
                client.put(DIGEST, np.random.default_rng(0).standard_normal((196, 768), np.float32))
            dialing, accepting = asyncio.run(measure(node, key, count))
    print(f"per connection: {dialing / 1024:.0f} KiB on the dialing side, {accepting / 1024:.0f} KiB on the other")


if __name__ == "__main__":
    main()
