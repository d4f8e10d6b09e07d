"""Simulates devices as network namespaces, joined by a bridge in another namespace. Needs Linux and root.

The host's interfaces are untouched, so no traffic can leave the machine.
"""

from __future__ import annotations

import os
import select
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests import forks

DEADLINE_S = 8.0


class Lan:
    """Devices `1`, `2`, ... with addresses 10.99.0.1, 10.99.0.2, ... on one switch."""

    def __init__(self) -> None:
        self._prefix = f"ec{os.getpid()}"
        self._spaces: list[str] = []
        self._switch = ""

    def add_switch(self) -> None:
        self._switch = self._space("sw")
        self._ip("-n", self._switch, "link", "add", "br0", "type", "bridge")
        self._ip("-n", self._switch, "link", "set", "br0", "up")

    def add_device(self, number: int, *, plugged: bool = True) -> None:
        self._ip("-n", self._space(str(number)), "link", "set", "lo", "up")
        if plugged:
            self.plug(number)

    def plug(self, number: int) -> None:
        device, port = f"{self._prefix}-{number}", f"p{number}"
        self._ip("-n", self._switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", device)
        self._ip("-n", self._switch, "link", "set", port, "master", "br0", "up")
        self._ip("-n", device, "address", "add", f"10.99.0.{number}/24", "dev", "eth0")
        self._ip("-n", device, "link", "set", "eth0", "up")

    def readdress(self, number: int, address: str) -> None:
        """Replace the device's address with `address`, as a new DHCP lease would."""
        self.configure(number, "address flush dev eth0", f"address add {address}/24 dev eth0")

    def configure(self, number: int | str, *commands: str) -> None:
        """Run `ip` commands on a device."""
        for command in commands:
            self._ip("-n", f"{self._prefix}-{number}", *command.split())

    def add_container(self, number: int, rules: str) -> None:
        """Add a container `c` at 172.17.0.2 behind device `number`, which forwards with the nftables `rules`."""
        inside = self._space("c")
        self.configure(number, f"link add docker0 type veth peer name eth0 netns {inside}")
        self.configure(number, "address add 172.17.0.1/16 dev docker0", "link set docker0 up")
        self.configure("c", "link set lo up", "address add 172.17.0.2/16 dev eth0", "link set eth0 up")
        self.configure("c", "route add default via 172.17.0.1")
        forward = [*self.inside(number), "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward; nft -f -"]
        subprocess.run(forward, input=rules.encode(), check=True)

    def cut(self, number: int) -> None:
        self._ip("-n", self._switch, "link", "set", f"p{number}", "nomaster")

    def heal(self, number: int) -> None:
        self._ip("-n", self._switch, "link", "set", f"p{number}", "master", "br0")

    @contextmanager
    def process(self, number: int, script: str, *arguments: str) -> Iterator[Output]:
        command = [*self.inside(number), forks.EDGECACHE.python, "-c", script, *arguments]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            try:
                yield Output(process)
            finally:
                assert process.stdin is not None
                process.stdin.close()
                try:
                    process.wait(DEADLINE_S)
                finally:
                    process.kill()

    def run(self, number: int | str, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a Python script on a device and capture its output."""
        command = [*self.inside(number), forks.EDGECACHE.python, "-c", script, *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)

    def output(self, number: int | str, script: str, *arguments: str) -> str:
        """Return the standard output of a Python script that must succeed on a device."""
        result = self.run(number, script, *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def start(self, number: int | str, script: str, *arguments: str, **options: Any) -> subprocess.Popen[bytes]:
        """Start a Python script on a device, with the `options` of `Popen`."""
        return forks.EDGECACHE.start(["-c", script, *arguments], self.inside(number), **options)

    def inside(self, number: int | str) -> list[str]:
        """Return the prefix that runs a command on a device."""
        return ["ip", "netns", "exec", f"{self._prefix}-{number}"]

    def remove(self) -> None:
        for space in self._spaces:
            subprocess.run(["ip", "netns", "delete", space], check=False)

    def _space(self, name: str) -> str:
        space = f"{self._prefix}-{name}"
        self._ip("netns", "add", space)
        self._spaces.append(space)
        return space

    def _ip(self, *arguments: str) -> None:
        subprocess.run(["ip", *arguments], check=True, capture_output=True)


class Output:
    """The lines that a process prints."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        self._descriptor = process.stdout.fileno()
        self._text = ""

    def until(self, *lines: str, deadline_s: float = DEADLINE_S) -> None:
        """Wait until each of `lines` was printed."""
        end = time.monotonic() + deadline_s
        while not set(lines) <= self.lines():
            ready, _, _ = select.select([self._descriptor], [], [], max(0, end - time.monotonic()))
            assert ready, f"not within {deadline_s} s: {set(lines) - self.lines()}; printed: {self._text}"
            chunk = os.read(self._descriptor, 65536)
            assert chunk, f"the process exited after: {self._text}"
            self._text += chunk.decode()

    def lines(self) -> set[str]:
        """Return the lines printed up to the last call of `until`."""
        return set(self._text.splitlines())
