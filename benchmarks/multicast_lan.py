"""Counts the mDNS packets of five idle nodes on one LAN: real processes, real multicast.

    python -m benchmarks.multicast_lan [--minutes M]                                 (Linux, as root)

A sixth device listens on the wire, from a minute after the start on.
"""

from __future__ import annotations

import argparse
import os
import select
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.system.lan import Lan

NODES = 5
ROOT = Path(__file__).parents[1]
NODE = "from edgecache.node.cli import node_main; raise SystemExit(node_main())"
SETTLED_S = 60.0
ALL_PROTOCOLS, UDP, MDNS_PORT = 3, 17, 5353


def _listen(seconds: float) -> tuple[int, int]:
    """Return the count and total bytes of mDNS packets on this device's eth0."""
    packets, total = 0, 0
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS)) as tap:
        tap.bind(("eth0", 0))
        end = time.monotonic() + seconds
        while (left_s := end - time.monotonic()) > 0:
            if select.select([tap], [], [], left_s)[0]:
                packet = tap.recv(9000)  # Ethernet 14 bytes, IPv4 20, then UDP's ports
                if packet[23] == UDP and int.from_bytes(packet[36:38], "big") == MDNS_PORT:
                    packets, total = packets + 1, total + len(packet)
    return packets, total


def main() -> None:
    """Print the packet count."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=15.0, help="how long to listen (15)")
    parser.add_argument("--listen", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.listen:
        print(*_listen(60 * options.minutes))
        return
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        lan = Lan()
        stack.callback(lan.remove)
        lan.add_switch()
        for number in range(1, NODES + 2):
            lan.add_device(number)
        for number in range(1, NODES + 1):
            flags = ["--listen", "0.0.0.0:7440", "--insecure", "--no-encoder", "--disk", "0", "--memory", "16MiB"]
            command = [*lan.inside(number), sys.executable, "-c", NODE, *flags, "--data-dir", directory / f"n{number}"]
            quiet = subprocess.DEVNULL
            node = subprocess.Popen(command, stdout=quiet, stderr=quiet, env={**os.environ, "PYTHONPATH": str(ROOT)})
            stack.callback(node.wait)
            stack.callback(node.kill)
        time.sleep(SETTLED_S)
        listening = [sys.executable, "-m", "benchmarks.multicast_lan", "--listen", "--minutes", str(options.minutes)]
        counted = subprocess.run(
            [*lan.inside(NODES + 1), *listening], capture_output=True, text=True, check=True, cwd=ROOT
        )
        packets, total = counted.stdout.split()
        print(f"{NODES} idle nodes, {options.minutes:g} minutes: {packets} mDNS packets, {total} bytes")


if __name__ == "__main__":
    main()
