"""Saves what the merging of labels needs after a restart: the waiting records, and how far members were compared.

Each numbered file has some waiting records, and is written only once. It is zeroed before it is removed, because the
image of a record may have been deleted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING, TypeVar

import msgspec

from ...common.files import DECODE_ERRORS
from ..tiers.disk.frame_file import FrameFile, frame_bytes

if TYPE_CHECKING:
    from ..tiers.disk.executors import DiskExecutor
    from ..tiers.disk.files import Directory

_COMPARED, _TEMPORARY = "compared", "new"

_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class WaitingRecord(msgspec.Struct, frozen=True, array_like=True):
    """A serialized label record that has been replaced, and may have labels or removals that the current one lacks."""

    data: bytes
    since: int
    """The highest stamp at the time when it was replaced."""
    misses: int = 0
    """How often every member has said that it has no current record."""


class LabelFiles:
    """The files in one directory. After an I/O error, each method returns None or False."""

    def __init__(self, open_directory: Callable[[], Directory], threads: DiskExecutor) -> None:
        self._open_directory = open_directory
        self._threads = threads
        self._is_failing = False

    async def list_sizes(self) -> dict[int, int] | None:
        """Return the size of each file of records by its number."""
        return await self._run(_list_sizes)

    async def add(self, records: list[WaitingRecord]) -> tuple[int, int] | None:
        """Write `records` durably to a new file, and return its number and size."""
        return await self._run(lambda directory: _add(directory, msgspec.msgpack.encode(records)))

    async def read(self, number: int) -> list[WaitingRecord] | None:
        """Return the records in a file, or an empty list if it is damaged."""
        return await self._run(lambda directory: _read(directory, str(number), list[WaitingRecord]) or [])

    async def remove(self, number: int) -> bool:
        return bool(await self._run(lambda directory: _erase(directory, str(number))))

    async def read_compared(self) -> dict[str, int] | None:
        """Return the stamp up to which the records were compared with each member."""
        return await self._run(lambda directory: _read(directory, _COMPARED, dict[str, int]))

    async def write_compared(self, stamps: dict[str, int]) -> None:
        await self._run(lambda directory: _write(directory, _COMPARED, msgspec.msgpack.encode(stamps)))

    def close(self) -> None:
        self._threads.close()

    async def _run(self, work: Callable[[Directory], _T]) -> _T | None:
        def run() -> _T:
            with closing(self._open_directory()) as directory:
                return work(directory)

        try:
            result = await self._threads.write(run)
        except OSError as error:
            if not self._is_failing:
                _log.warning("Labels that wait to be merged cannot be saved or read: %s", error)
            self._is_failing = True
            return None
        self._is_failing = False
        return result


def _list_sizes(directory: Directory) -> dict[int, int]:
    if _TEMPORARY in directory.names():
        _erase(directory, _TEMPORARY)
    return {int(name): directory.size(name) for name in directory.names() if name.isdecimal()}


def _add(directory: Directory, body: bytes) -> tuple[int, int]:
    number = 1 + max((int(name) for name in directory.names() if name.isdecimal()), default=0)
    _write(directory, str(number), body)
    return number, frame_bytes(body)


def _write(directory: Directory, name: str, body: bytes) -> None:
    if _TEMPORARY in directory.names():
        _erase(directory, _TEMPORARY)
    file = FrameFile(directory.create(_TEMPORARY, frame_bytes(body)))
    file.append(body)
    file.sync()
    directory.rename(_TEMPORARY, name)
    directory.sync()


def _read(directory: Directory, name: str, kind: type[_T]) -> _T | None:
    with suppress(FileNotFoundError, *DECODE_ERRORS):
        return msgspec.msgpack.decode(b"".join(FrameFile(directory.open(name)).read()), type=kind)
    return None


def _erase(directory: Directory, name: str) -> bool:
    with suppress(FileNotFoundError):
        file = directory.open(name)
        file.write([bytes(file.nbytes)], 0)
        file.sync()
        directory.remove(name)
    return True
