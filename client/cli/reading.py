"""Reads files, pipes and standard input for `edgecache`, within a limit, and text in any usual encoding."""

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
from typing import TypeVar

from ...common.text_files import text_of as text_of
from ...protocol.errors import InvalidValue
from ...protocol.http import PICTURE_BYTES_MAX
from ..images.files import STANDARD_INPUT, Unreadable

# Satellites and scanners make pictures of hundreds of megabytes. A larger file is a film or a disk, and would take
# minutes to hash on a small device.
FILE_BYTES_MAX = 1 << 30
# A million digests take 67 MB.
LIST_BYTES_MAX = 128 << 20
# A pipe that a program left in a folder must not stop the command for ever.
WRITER_TIMEOUT_S = 30.0
_CHUNK_BYTES = 1 << 20

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class TooLargeToSend:
    """The digest of a file too large for any node; one may still hold features of it that were made elsewhere."""

    digest: bytes
    nbytes: int
    bytes_max: int

    def refused(self, path: str) -> Unreadable:
        """The error for a command that would have to send the file at `path`."""
        return Unreadable(path, f"{self.nbytes} bytes, and a node takes at most {self.bytes_max}")


async def read_file(path: str, bytes_max: int = PICTURE_BYTES_MAX) -> bytes | TooLargeToSend:
    """The bytes at `path`, or on standard input; Unreadable says in plain words why they cannot be read.

    A node takes `bytes_max` of it at most.
    """

    def read() -> bytes | TooLargeToSend:
        # Without O_NONBLOCK, opening a pipe waits for its writer.
        descriptor = 0 if path == STANDARD_INPUT else os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        with open(descriptor, "rb", closefd=descriptor != 0) as file:
            if descriptor != 0:
                _await_writer(path, descriptor)
            _check_size(path, os.fstat(descriptor).st_size)
            data = file.read(bytes_max + 1)
            if len(data) <= bytes_max:
                return data
            hashed, nbytes = sha256(data), len(data)
            del data
            while chunk := file.read(_CHUNK_BYTES):
                hashed.update(chunk)
                nbytes += len(chunk)
                _check_size(path, nbytes)
            return TooLargeToSend(hashed.digest(), nbytes, bytes_max)

    try:
        return await _unawaited(read)
    except OSError as error:
        raise Unreadable.of(path, error) from None


async def digest_of_file(path: str) -> str:
    """The digest of the file at `path`, which may be too large for a node; Unreadable if it cannot be read."""
    data = await read_file(path, 0)
    return (data.digest if isinstance(data, TooLargeToSend) else sha256(data).digest()).hex()


async def read_standard_input() -> str:
    """All text on standard input; InvalidValue past LIST_BYTES_MAX."""

    def read() -> bytes:
        with open(0, "rb", closefd=False) as file:
            return file.read(LIST_BYTES_MAX + 1)

    data = await _unawaited(read)
    if len(data) > LIST_BYTES_MAX:
        raise InvalidValue(f"standard input: more than {LIST_BYTES_MAX} bytes")
    return text_of(data)


def _await_writer(path: str, descriptor: int) -> None:
    """Wait until a program writes, and make later reads wait for the rest; Unreadable if no program writes."""
    if stat.S_ISFIFO(os.fstat(descriptor).st_mode) and not select.select([descriptor], [], [], WRITER_TIMEOUT_S)[0]:
        raise Unreadable(path, f"a pipe into which nobody has written for {WRITER_TIMEOUT_S:g} s")
    os.set_blocking(descriptor, True)


def _check_size(path: str, nbytes: int) -> None:
    if nbytes > FILE_BYTES_MAX:
        raise Unreadable(path, f"{nbytes} bytes, expected a picture of at most {FILE_BYTES_MAX}")


async def _unawaited(read: Callable[[], _T]) -> _T:
    """The result of `read`, on a thread that does not keep the process alive.

    A pipe, or another machine's folder, may stay silent for ever: Ctrl-C still ends the command.
    """
    reading: Future[_T] = Future()
    reading.set_running_or_notify_cancel()  # so that the thread can set a result after the caller has gone

    def settle() -> None:
        try:
            reading.set_result(read())
        except BaseException as error:
            reading.set_exception(error)

    threading.Thread(target=settle, daemon=True).start()
    return await asyncio.wrap_future(reading)
