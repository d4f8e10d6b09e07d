"""Starts and reaches a node in another network namespace, as a program on that device would."""

from __future__ import annotations

import ctypes
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from tests.system.nodes import Response, RunningNode

_LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass
class IsolatedNode(RunningNode):
    """A node whose HTTP requests go to the loopback of its own `namespace`, and so never use its link."""

    namespace: str

    def request(self, method: str, path: str, body: bytes | None = None, **headers: str) -> Response:
        with enter_namespace(self.namespace):
            return super().request(method, path, body, **headers)


def can_limit_links() -> bool:
    """Return whether this user can create a namespace and limit a link in it. In a container, root often cannot."""
    command = "unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 16kb latency 50ms"
    return subprocess.run(["sh", "-c", command], capture_output=True, check=False).returncode == 0


@contextmanager
def enter_namespace(name: str) -> Iterator[None]:
    """Put the sockets and processes that this thread creates in a namespace of `ip netns`."""
    with Path("/proc/thread-self/ns/net").open("rb") as own, Path("/run/netns", name).open("rb") as other:
        _switch_to(other)
        try:
            yield
        finally:
            _switch_to(own)


def _switch_to(namespace: BinaryIO) -> None:
    if _LIBC.setns(namespace.fileno(), 0):  # `os.setns` needs Python 3.12.
        raise OSError(ctypes.get_errno(), f"Cannot enter {namespace.name}")
