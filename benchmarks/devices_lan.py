"""Runs five real nodes in network namespaces on a userspace switch (`lossy_switch.py`). Needs Linux and root.

Their encoder sleeps, because five real encoders would compete for this machine's cores.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.system.lan import Lan

from . import sleeping

NODES = 5
NUMBERS = tuple(range(1, NODES + 1))
ROOT = Path(__file__).parents[1]
NODE = "from edgecache.node.cli import node_main; raise SystemExit(node_main())"
START_S = 60.0


class Devices:
    """The nodes `n1` to `n5`, with fault injection."""

    def __init__(self, stack: ExitStack, directory: Path, encode_s: float) -> None:
        self._stack = stack
        self._directory = directory
        self._environment = {
            **os.environ, sleeping.VARIABLE: str(encode_s), "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1",
        }  # fmt: skip
        self._lan = Lan()
        stack.callback(self._lan.remove)
        self._lan.add_switch()
        for number in NUMBERS:
            self._lan.add_device(number)
            self._lan.cut(number)  # Detach from the bridge. The userspace switch replaces it.
            self._run(number, "-m", "benchmarks.lossy_switch", "--without-offloads", "eth0")
        self._switch = subprocess.Popen(
            [*self._lan.inside("sw"), sys.executable, "-m", "benchmarks.lossy_switch", *(f"p{n}" for n in NUMBERS)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT,
        )  # fmt: skip
        stack.callback(self._switch.kill)
        self._expect("ready")
        self._nodes = {number: self._start(number) for number in NUMBERS}
        for number in NUMBERS:
            self._wait_ready(number)

    def inside(self, number: int, *arguments: object) -> subprocess.Popen[str]:
        """Run Python with these arguments on a device, with stdout piped."""
        command = [*self._lan.inside(number), sys.executable, *map(str, arguments)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)

    def stop(self, number: int) -> None:
        """SIGSTOP."""
        self._nodes[number].send_signal(signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """SIGCONT."""
        self._nodes[number].send_signal(signal.SIGCONT)

    def kill(self, number: int) -> None:
        """SIGKILL."""
        self._nodes[number].kill()
        self._nodes[number].wait()

    def restart(self, number: int) -> None:
        """Restart a killed node and wait until it is ready."""
        self._nodes[number] = self._start(number)
        self._wait_ready(number)

    def configure_switch(self, *arguments: object) -> None:
        """Send a command to the switch."""
        assert self._switch.stdin is not None
        self._switch.stdin.write(" ".join(map(str, arguments)) + "\n")
        self._switch.stdin.flush()
        self._expect("done")

    def wait_for_members(self) -> None:
        """Wait until every node sees all the others as alive."""
        deadline = time.monotonic() + START_S
        for number in NUMBERS:
            while self._run(number, "-m", "benchmarks.devices_lan").strip() != str(NODES):
                assert time.monotonic() < deadline, f"n{number} has not discovered all members within {START_S} s"

    def _start(self, number: int) -> subprocess.Popen[str]:
        flags = [
            "--name", f"n{number}", "--listen", "0.0.0.0:7440", "--insecure", "--no-mdns", "--disk", "0",
            "--memory", "256MiB", "--data-dir", str(self._directory / f"n{number}"), "--encoder", sleeping.SPEC,
            "--seed", f"10.99.0.{number % NODES + 1}:7441",
        ]  # fmt: skip
        command = [*self._lan.inside(number), sys.executable, "-c", NODE, *flags]
        log = self._stack.enter_context((self._directory / f"n{number}.log").open("a"))
        node = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, env=self._environment, cwd=ROOT)
        self._stack.callback(node.kill)
        return node

    def _wait_ready(self, number: int) -> None:
        output = self._nodes[number].stdout
        assert output is not None
        assert " ready at " in output.readline()

    def _run(self, number: int, *arguments: str) -> str:
        command = [*self._lan.inside(number), sys.executable, *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True, cwd=ROOT).stdout

    def _expect(self, word: str) -> None:
        assert self._switch.stdout is not None
        assert self._switch.stdout.readline().strip() == word


# -- on a device ------------------------------------------------------------------------------------------------------


def members(connection: http.client.HTTPConnection) -> Sequence[dict[str, Any]]:
    """Return the members that this device's node reports, including itself."""
    connection.request("GET", "/v1/cluster")
    entries: list[dict[str, Any]] = json.loads(connection.getresponse().read())["members"]
    return entries


if __name__ == "__main__":
    node = http.client.HTTPConnection("127.0.0.1", 7440, timeout=10)
    print(sum(member["state"] == "alive" for member in members(node)))
