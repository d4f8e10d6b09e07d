"""Starts the servers under comparison: one process each on loopback, all on a core that the client does not use."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from edgecache import SyncClient

Address = tuple[str, int]

READY_S = 20.0
STOP_S = 10.0
CORES = sorted(os.sched_getaffinity(0))
SERVER_CORE = CORES[-1]


@dataclass(frozen=True, slots=True)
class Server:
    """A running process and its address. For a node, `address` is the peer address."""

    pid: int
    address: Address
    http: Address = ("", 0)

    def processor_s(self) -> float:
        """Return the CPU time of all its threads, in seconds."""
        schedules = Path(f"/proc/{self.pid}/task").glob("*/schedstat")
        return sum(int(schedule.read_text().split()[0]) for schedule in schedules) / 1e9


@contextlib.contextmanager
def redis() -> Iterator[Server]:
    """A redis-server that writes nothing to disk."""
    port = _free_port()
    with _process(
        "redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "no"
    ) as pid:
        yield Server(pid, _wait_until_listening(("127.0.0.1", port)))


@contextlib.contextmanager
def node(*flags: str, memory: str = "1GiB", encoder: str | None = None, prelude: str = "") -> Iterator[Server]:
    """An edgecache-node without mDNS, and by default without an encoder. It first runs the Python code `prelude`."""
    model = "--no-encoder" if encoder is None else f"--encoder={encoder}"
    peer_port, http_port = _free_port(), _free_port()
    command = f"{prelude}\nimport sys; from edgecache.node.cli import node_main; sys.exit(node_main())"
    with tempfile.TemporaryDirectory() as data_dir, _process(
        sys.executable, "-c", command, "--no-mdns", model, "--memory", memory, "--data-dir", data_dir,
        "--listen", f"127.0.0.1:{http_port}", "--peer-listen", f"127.0.0.1:{peer_port}", *flags,
    ) as pid:  # fmt: skip
        yield Server(
            pid, _wait_until_listening(("127.0.0.1", peer_port)), _wait_until_listening(("127.0.0.1", http_port))
        )


def is_installed(server: str) -> bool:
    """Return whether the executable is on the PATH."""
    return shutil.which(server) is not None


def versions() -> dict[str, str]:
    """Return the installed version of Redis."""
    output = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout
    match = re.search(r"[0-9]+(\.[0-9]+)+", output)
    return {"redis-server": match[0] if match else "?"}


def wait_for_shared_memory(client: SyncClient) -> None:
    """Wait until the client switches to shared memory, which it does after its first response."""
    client.put(bytes(32), np.ones((1, 4), np.float32), encoder="first", version="1")
    deadline = time.monotonic() + 10
    while (transport := client._runner.core.http.current_node.socket) is None or transport.memory is None:
        assert time.monotonic() < deadline, "this client cannot read the node's memory"
        time.sleep(0.01)


def touch_free_memory() -> None:
    """Make a hypervisor back the pages that puts will need. Its faults would penalize whoever stores more bytes."""
    np.ones(min(4 << 30, os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2), np.uint8)


def retain_freed_memory() -> None:
    """Stop glibc from returning memory to the kernel, which can cost redis-py 400 page faults per large value."""
    trim_threshold, mmap_threshold = -1, -3  # mallopt(3)
    for option, nbytes in (trim_threshold, 1 << 30), (mmap_threshold, 32 << 20):
        ctypes.CDLL(None).mallopt(option, nbytes)


@contextlib.contextmanager
def on_core(core: int) -> Iterator[None]:
    """Pin this process, and the processes that it starts in the context, to one core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@contextlib.contextmanager
def _process(executable: str, *arguments: str) -> Iterator[int]:
    """Run a process for the duration of the context and yield its PID. Print its output on an error."""
    with tempfile.TemporaryFile() as log:
        with on_core(SERVER_CORE):
            command = [shutil.which(executable) or executable, *arguments]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            yield process.pid
        except BaseException:
            log.seek(0)
            sys.stderr.write(log.read().decode(errors="replace"))
            raise
        finally:
            process.terminate()
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def _wait_until_listening(address: Address) -> Address:
    deadline = time.monotonic() + READY_S
    while True:
        try:
            socket.create_connection(address, 1.0).close()
            return address
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)
