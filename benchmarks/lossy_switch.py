"""A userspace switch that drops and delays frames, for kernels without netem. Runs in a namespace, as root.

    python -m benchmarks.lossy_switch PORT ...

The ports are interfaces of that namespace, numbered from 1 in the order given. Commands are read from stdin:

    delay NUMBER SECONDS  Delay every frame to and from that port.
    loss SHARE            Drop this fraction of the frames at every port, in each direction.
    split NUMBER ...      Partition these ports from the others. Without numbers, heal the partition.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import heapq
import itertools
import random
import selectors
import socket
import struct
import sys
import time

ETH_P_ALL = 3
PACKET_OUTGOING = 4
FRAME_BYTES_MAX = 65_600
SIOCETHTOOL = 0x8946
# Frames must look as they would on a wire: checksummed, and no larger than the MTU.
OFFLOADS = (0x17, 0x1F, 0x24, 0x2C)  # ethtool's STXCSUM, STSO, SGSO, SGRO


def disable_offloads(interface: str) -> None:
    """Make the kernel checksum and segment each packet before passing it to `interface`."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        for offload in OFFLOADS:
            value = ctypes.create_string_buffer(struct.pack("II", offload, 0))
            request = struct.pack("16sP", interface.encode(), ctypes.addressof(value))
            fcntl.ioctl(control, SIOCETHTOOL, request)


class Switch:
    """A learning switch: forwards each frame to its destination's port, or floods it if that is unknown."""

    def __init__(self, ports: list[str]) -> None:
        self._selector = selectors.DefaultSelector()
        self._ports = [self._open(port) for port in ports]
        self._mac_table: dict[bytes, int] = {}
        self._delays = [0.0] * len(ports)
        self._loss = 0.0
        self._partitioned: set[int] = set()
        self._rng = random.Random(1)
        self._due: list[tuple[float, int, int, bytes]] = []
        self._numbers = itertools.count()

    def _open(self, port: str) -> socket.socket:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
        sock.bind((port, 0))
        sock.setblocking(False)
        self._selector.register(sock, selectors.EVENT_READ)
        return sock

    def run(self) -> None:
        """Forward frames until stdin is closed."""
        self._selector.register(sys.stdin, selectors.EVENT_READ)
        while True:
            wait_s = max(0.0, self._due[0][0] - time.monotonic()) if self._due else None
            for key, _ in self._selector.select(wait_s):
                if isinstance(key.fileobj, socket.socket):
                    self._receive(key.fileobj)
                elif line := sys.stdin.readline():
                    self._run_command(line.split())
                else:
                    return
            while self._due and self._due[0][0] <= time.monotonic():
                _, _, port, frame = heapq.heappop(self._due)
                self._send(port, frame)

    def _run_command(self, words: list[str]) -> None:
        if words[0] == "delay":
            self._delays[int(words[1]) - 1] = float(words[2])
        elif words[0] == "split":
            self._partitioned = {int(word) - 1 for word in words[1:]}
        else:
            self._loss = float(words[1])
        print("done", flush=True)

    def _receive(self, ingress: socket.socket) -> None:
        source = self._ports.index(ingress)
        with contextlib.suppress(BlockingIOError):
            for _ in range(64):
                frame, address = ingress.recvfrom(FRAME_BYTES_MAX)
                if address[2] == PACKET_OUTGOING:
                    continue
                self._mac_table[frame[6:12]] = source
                if (target := self._mac_table.get(frame[:6])) is not None:
                    self._forward(source, target, frame)
                    continue
                for other in range(len(self._ports)):
                    self._forward(source, other, frame)

    def _forward(self, source: int, target: int, frame: bytes) -> None:
        if (source in self._partitioned) != (target in self._partitioned):
            return
        if source == target or (self._loss and min(self._rng.random(), self._rng.random()) < self._loss):
            return
        if delay_s := self._delays[source] + self._delays[target]:
            heapq.heappush(self._due, (time.monotonic() + delay_s, next(self._numbers), target, frame))
        else:
            self._send(target, frame)

    def _send(self, port: int, frame: bytes) -> None:
        with contextlib.suppress(OSError):  # A real switch also drops frames when its buffer is full.
            self._ports[port].send(frame)


if __name__ == "__main__":
    if sys.argv[1] == "--without-offloads":
        disable_offloads(sys.argv[2])
    else:
        print("ready", flush=True)
        Switch(sys.argv[1:]).run()
