"""An emulated SD card: real ext4 on a loop device, whose backing file `card_server.py` serves slowly.

It needs Linux, root, /dev/fuse and mkfs.ext4. *Card time* is the sum of the modeled delays, so it barely depends on the
machine or its load.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from .card_server import PAGE_BYTES, REQUEST_BYTES_MAX, CardServer, CardState

CARD_BYTES = 64 * 10**9

_CLONE_NEWNS = 0x20000
_MNT_DETACH = 2
_LOOP_CTL_ADD, _LOOP_CTL_REMOVE, _LOOP_CONFIGURE = 0x4C80, 0x4C81, 0x4C0A
_LO_FLAGS_AUTOCLEAR, _LO_FLAGS_DIRECT_IO = 4, 16
_QUEUE_SETTINGS = {"max_sectors_kb": REQUEST_BYTES_MAX // 1024, "read_ahead_kb": 128, "rotational": 0}


class Work(NamedTuple):
    """What the card has done."""

    reads: float
    read_bytes: float
    written_bytes: float
    busy_s: float


class Card:
    """A mounted card. It always counts its time, but really waits only while `state.is_slow` is set."""

    def __init__(self, path: Path, device: str, state: CardState) -> None:
        self.path = path
        self.state = state
        self._device = device

    def work(self, since: Work | None = None) -> Work:
        return Work(*(getattr(self.state, name) - getattr(since, name, 0) for name in Work._fields))

    def mount(self) -> None:
        options = "noatime,noinit_itable,no_prefetch_block_bitmaps"
        subprocess.run(["mount", "-o", options, self._device, self.path], check=True)

    def reboot(self) -> None:
        """Empty the card's page cache. Whatever was written since `state.is_cut` was set is lost."""
        self.state.is_slow = False
        subprocess.run(["umount", self.path], check=True)
        subprocess.run(["blockdev", "--flushbufs", self._device], check=True)
        self.state.is_cut = False
        self.mount()


@contextlib.contextmanager
def insert_card() -> Iterator[Card]:
    """Mount an empty card. This moves the process to a new mount namespace, so that no mount can outlive it."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="card-", dir="/var/tmp")))
        image, served, path = folder / "image", folder / "served", folder / "card"
        path.mkdir()
        served.touch()
        image.touch()
        os.truncate(image, CARD_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-b4096", "-E", "lazy_itable_init=1,lazy_journal_init=1", image], check=True)
        state = _serve(image, served)
        stack.callback(_call_libc, "umount2", bytes(served), _MNT_DETACH)
        card = Card(path, _attach(served, stack), state)
        card.mount()
        stack.callback(_call_libc, "umount2", bytes(path), _MNT_DETACH)
        yield card


def _serve(image: Path, served: Path) -> CardState:
    """Mount `image` at `served`, and fork its server."""
    with (
        Path("/proc/self/ns/mnt").open("rb") as outer_mounts,
        Path("/dev/fuse").open("r+b", 0) as fuse,
        image.open("r+b", 0) as file,
    ):
        _call_libc("unshare", _CLONE_NEWNS)
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        options = b"fd=%d,rootmode=100000,user_id=0,group_id=0" % fuse.fileno()
        _call_libc("mount", b"card", bytes(served), b"fuse", 0, options)
        server = CardServer(fuse.fileno(), file.fileno())
        if not os.fork():
            try:
                os.setsid()  # Unmounting needs the server, even after Ctrl-C.
                _call_libc("setns", outer_mounts.fileno(), _CLONE_NEWNS)
                server.run()
            finally:
                os._exit(0)
    return server.state


def _attach(served: Path, stack: contextlib.ExitStack) -> str:
    """Create a loop device for this card alone, so that its settings disappear with it."""
    control = stack.enter_context(Path("/dev/loop-control").open("wb"))  # noqa: SIM115
    number = fcntl.ioctl(control, _LOOP_CTL_ADD, -1)
    stack.callback(_remove_device, control.fileno(), number)
    device = stack.enter_context(Path(f"/dev/loop{number}").open("r+b", 0))  # noqa: SIM115
    with served.open("r+b", 0) as file:
        config = struct.pack("<II52xI240x", file.fileno(), PAGE_BYTES, _LO_FLAGS_AUTOCLEAR | _LO_FLAGS_DIRECT_IO)
        fcntl.ioctl(device, _LOOP_CONFIGURE, config)
    for name, value in _QUEUE_SETTINGS.items():
        Path(f"/sys/block/loop{number}/queue/{name}").write_text(str(value))
    return f"/dev/loop{number}"


def _remove_device(control: int, number: int) -> None:
    for _ in range(100):  # The kernel releases it in the background.
        with contextlib.suppress(OSError):
            fcntl.ioctl(control, _LOOP_CTL_REMOVE, number)
            return
        time.sleep(0.1)


def _call_libc(name: str, *arguments: int | bytes) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
