"""Reads files, pipes and standard input with size limits, without blocking the event loop."""

from __future__ import annotations

import asyncio
import os
import select
import stat
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from hashlib import sha256
from typing import IO, TypeVar

from ...client.errors import Unreadable
from ...client.images.files import STANDARD_INPUT
from ...common import system
from ...common.text_files import decode_text
from ...protocol.errors import InvalidValue
from ...protocol.http import UPLOAD_IMAGE_BYTES_MAX

# Satellite images and scans reach hundreds of megabytes. Anything larger is probably a video or a disk image, and would
# take minutes to hash on a small device.
FILE_BYTES_MAX = 1 << 30
# A million digests take 67 MB.
LIST_BYTES_MAX = 128 << 20
# A stray named pipe in a directory must not block the command forever.
WRITER_TIMEOUT_S = 30.0
_CHUNK_BYTES = 1 << 20

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class OversizedFile:
    """A file that is too large to send. A node may still have features for its digest that were computed elsewhere."""

    digest: bytes
    nbytes: int
    bytes_max: int

    def to_error(self, path: str) -> Unreadable:
        """Return the error to raise if the oversized file at `path` has to be sent."""
        return Unreadable(path, f"file is {self.nbytes} bytes; a node accepts at most {self.bytes_max}")


async def read_file(path: str, bytes_max: int = UPLOAD_IMAGE_BYTES_MAX) -> bytes | OversizedFile:
    """Return the contents of `path`, or of standard input for `-`.

    For a file larger than `bytes_max`, return only its digest and size. Raises `Unreadable` if reading fails.
    """
    return await read_with(path, lambda file: read_contents(path, file, bytes_max))


async def read_with(path: str, read: Callable[[IO[bytes]], _T]) -> _T:
    """Open `path`, or standard input for `-`, and pass it to `read` on a thread. Raises `Unreadable` on failure."""

    def open_and_read() -> _T:
        # Without O_NONBLOCK, opening a pipe waits for its writer.
        descriptor = 0 if path == STANDARD_INPUT else os.open(path, os.O_RDONLY | system.O_NONBLOCK)
        with open(descriptor, "rb", closefd=descriptor != 0) as file:
            if descriptor != 0:
                _await_writer(path, descriptor)
            _check_size(path, os.fstat(descriptor).st_size)
            return read(file)

    try:
        return await _run_in_daemon_thread(open_and_read)
    except OSError as error:
        raise Unreadable.from_os_error(path, error) from None


def read_contents(path: str, file: IO[bytes], bytes_max: int = UPLOAD_IMAGE_BYTES_MAX) -> bytes | OversizedFile:
    """Return the rest of `file`, or only its digest and size if that exceeds `bytes_max`."""
    # Asking for `bytes_max` at once would map and fault in fresh pages for every file.
    expected_bytes = min(os.fstat(file.fileno()).st_size, bytes_max) or bytes_max  # A pipe has no size.
    data = file.read(expected_bytes + 1)
    if len(data) > expected_bytes:
        data += file.read(bytes_max - expected_bytes)
    if len(data) <= bytes_max:
        return data
    hasher, nbytes = sha256(data), len(data)
    del data
    while chunk := file.read(_CHUNK_BYTES):
        hasher.update(chunk)
        nbytes += len(chunk)
        _check_size(path, nbytes)
    return OversizedFile(hasher.digest(), nbytes, bytes_max)


async def is_regular_file(path: str) -> bool:
    return await _run_in_daemon_thread(lambda: os.path.isfile(path))


async def hash_file(path: str) -> str:
    """Return the hex SHA-256 of a file, even one too large to send. Raises `Unreadable` if reading fails."""
    data = await read_file(path, 0)
    return (data.digest if isinstance(data, OversizedFile) else sha256(data).digest()).hex()


async def read_standard_input() -> str:
    """Read and decode all of standard input. Raises `InvalidValue` if it exceeds `LIST_BYTES_MAX`."""

    def read() -> bytes:
        with open(0, "rb", closefd=False) as file:
            return file.read(LIST_BYTES_MAX + 1)

    data = await _run_in_daemon_thread(read)
    if len(data) > LIST_BYTES_MAX:
        raise InvalidValue(f"standard input exceeds the limit of {LIST_BYTES_MAX} bytes; split the list")
    return decode_text(data, "standard input")


def _await_writer(path: str, descriptor: int) -> None:
    """Wait for data if `descriptor` is a pipe, then make it blocking. Raises `Unreadable` on timeout."""
    if stat.S_ISFIFO(os.fstat(descriptor).st_mode) and not select.select([descriptor], [], [], WRITER_TIMEOUT_S)[0]:
        raise Unreadable(path, f"nothing was written to this pipe within {WRITER_TIMEOUT_S:g} s")
    system.set_blocking(descriptor)


def _check_size(path: str, nbytes: int) -> None:
    """Raise `Unreadable` if `nbytes` exceeds `FILE_BYTES_MAX`."""
    if nbytes > FILE_BYTES_MAX:
        raise Unreadable(path, f"file is {nbytes} bytes; the limit for an image is {FILE_BYTES_MAX}")


async def _run_in_daemon_thread(read: Callable[[], _T]) -> _T:
    """Call `read` on a daemon thread and return its result.

    Reading a pipe or a network mount can block forever, which must not prevent Ctrl-C from ending the process.
    """
    future: Future[_T] = Future()
    future.set_running_or_notify_cancel()  # Lets the thread set a result after the caller is canceled.

    def run() -> None:
        try:
            future.set_result(read())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)
