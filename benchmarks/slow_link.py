"""Measures the CPU time of a large peer hit at 100 Mbit/s, beside redis-py on the same link. This needs root.

unshare -n python -m benchmarks.slow_link [--mbit N]
"""

from __future__ import annotations

import argparse
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from . import operations


@contextmanager
def slow_loopback(mbit: int) -> Iterator[None]:
    subprocess.run(f"tc qdisc add dev lo root tbf rate {mbit}mbit burst 70kb latency 200ms".split(), check=True)
    try:
        yield
    finally:
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="unshare -n python -m benchmarks.slow_link", description=__doc__)
    parser.add_argument("--mbit", type=int, default=100)
    options = parser.parse_args()
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        parser.error("it slows down the loopback interface, so run it in a network namespace of its own")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    print(operations.compare_peer_hits(partial(slow_loopback, options.mbit)).markdown())


if __name__ == "__main__":
    main()
