"""The keys of the fills that are waiting to be uploaded. Their payloads stay in memory or on disk until their turn.

Most fills are uploaded within moments, and never reach a file. Those that have waited for `FRESH_S` join the *backlog*,
a FIFO list in chunks. `BacklogFiles` saves each chunk as a small file, so a save writes only the list's two ends.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections import deque
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from ....common.files import SmallFileWriter, load_small_file
from ....protocol.keys import PACKED_KEY_BYTES

FRESH_S = 5.0
KEYS_MAX = 400_000  # 29 MB. A default disk holds a quarter as many entries of 100 KB.
KEYS_MEMORY_SHARE = 1 / 16
CHUNK_KEYS = 1024

_RECORD = struct.Struct(f"<{PACKED_KEY_BYTES}sQ?")
_CHUNK_BYTES = CHUNK_KEYS * _RECORD.size
_TAKEN = 0  # The number of the chunk that lists the backlog's uploads in flight.

_log = logging.getLogger(__name__)


class WaitingFill(NamedTuple):
    key: bytes
    stamp: int
    is_image: bool
    """False for the links and thumbnails that accompany features. Progress reports leave those out."""


def keys_max_for(memory_bytes: int) -> int:
    """Return the limit on waiting fills for a memory tier of `memory_bytes`. They use additional memory."""
    return max(CHUNK_KEYS, min(KEYS_MAX, int(memory_bytes * KEYS_MEMORY_SHARE) // _RECORD.size))


class UploadBacklog:
    """A bounded list of waiting fills. If it is full, the oldest is dropped. This class does no I/O."""

    def __init__(self, keys_max: int = KEYS_MAX) -> None:
        self.keys_max = keys_max
        self.images = 0
        """The number of images that are waiting or in flight."""
        self._count = 0
        self._fresh: deque[tuple[float, WaitingFill]] = deque()
        self._chunks: dict[int, bytearray] = {}
        self._taken: list[WaitingFill] = []
        self._taken_fresh: list[tuple[float, WaitingFill]] = []
        self._changed: set[int] = set()
        self._next_number = _TAKEN + 1

    def __len__(self) -> int:
        return self._count

    @property
    def has_backlog(self) -> bool:
        """Whether `take_oldest` has anything to return."""
        return bool(self._chunks)

    @property
    def has_changes(self) -> bool:
        return bool(self._changed)

    def add(self, fill: WaitingFill, now: float) -> int:
        """Add a fill that has just been stored, and return the number of images dropped to make room."""
        self._fresh.append((now, fill))
        self._count += 1
        self.images += fill.is_image
        return self.trim()

    def age(self, now: float) -> None:
        """Move the fills that have waited for `FRESH_S` to the backlog, including those whose upload hangs."""
        while self._fresh and now - self._fresh[0][0] >= FRESH_S:
            self._append(self._fresh.popleft()[1])
        while self._taken_fresh and now - self._taken_fresh[0][0] >= FRESH_S:
            self._taken.append(self._taken_fresh.pop(0)[1])
            self._changed.add(_TAKEN)

    def take_fresh(self, now: float) -> WaitingFill | None:
        """Return a fill that has waited for less than `FRESH_S`, or None. Pass it to `finish` or `put_back`."""
        self.age(now)
        if not self._fresh:
            return None
        added_at, fill = self._fresh.popleft()
        self._taken_fresh.append((added_at, fill))
        return fill

    def take_oldest(self) -> WaitingFill | None:
        """Return the first fill in the backlog, or None. Pass it to `finish` or `put_back`."""
        if not self._chunks:
            return None
        fill = self._pop_oldest()
        self._taken.append(fill)
        self._changed.add(_TAKEN)
        return fill

    def finish(self, fill: WaitingFill) -> None:
        """Remove an in-flight fill that needs no further attempt."""
        self._release(fill)
        self._count -= 1
        self.images -= fill.is_image

    def put_back(self, fill: WaitingFill) -> None:
        """Requeue an in-flight fill at the end of the backlog, to retry it later."""
        self._release(fill)
        self._append(fill)

    def collect_changes(self) -> dict[int, bytes]:
        """Return the chunks that have changed since the last call, by number. A finished chunk is empty."""
        changes = {number: bytes(self._chunks.get(number, b"")) for number in sorted(self._changed, reverse=True)}
        if _TAKEN in changes:
            changes[_TAKEN] = b"".join(_RECORD.pack(*fill) for fill in self._taken)
        self._changed.clear()
        return changes

    def mark_unsaved(self, numbers: list[int]) -> None:
        self._changed.update(numbers)

    def restore(self, chunks: dict[int, bytes]) -> None:
        """Load saved chunks into an empty backlog. They may exceed `keys_max` until the next call of `trim`."""
        interrupted = chunks.get(_TAKEN, b"")
        self._chunks = {number: bytearray(chunks[number]) for number in sorted(chunks) if number != _TAKEN}
        self._next_number = max([_TAKEN, *chunks]) + 1
        for content in chain(self._chunks.values(), [interrupted]):
            flags = content[_RECORD.size - 1 :: _RECORD.size]
            self._count += len(flags)
            self.images += len(flags) - flags.count(0)
        for record in _RECORD.iter_unpack(interrupted):
            self._append(WaitingFill(*record))
            self._changed.add(_TAKEN)

    def trim(self) -> int:
        """Drop the oldest fills beyond `keys_max`, and return the number of images among them."""
        before = self.images
        while self._count > self.keys_max and (self._chunks or self._fresh):
            fill = self._pop_oldest() if self._chunks else self._fresh.popleft()[1]
            self._count -= 1
            self.images -= fill.is_image
        return before - self.images

    def _release(self, fill: WaitingFill) -> None:
        for position, (_, fresh) in enumerate(self._taken_fresh):
            if fresh == fill:
                del self._taken_fresh[position]
                return
        self._taken.remove(fill)
        self._changed.add(_TAKEN)

    def _append(self, fill: WaitingFill) -> None:
        number = self._next_number - 1
        if number not in self._chunks or len(self._chunks[number]) >= _CHUNK_BYTES:
            number = self._next_number
            self._next_number += 1
            self._chunks[number] = bytearray()
        self._chunks[number] += _RECORD.pack(*fill)
        self._changed.add(number)

    def _pop_oldest(self) -> WaitingFill:
        number, chunk = next(iter(self._chunks.items()))
        fill = WaitingFill(*_RECORD.unpack_from(chunk))
        del chunk[: _RECORD.size]
        if not chunk:
            del self._chunks[number]
        self._changed.add(number)
        return fill


class BacklogFiles:
    """Keeps the chunks of a backlog in `directory`, or nowhere if that is None."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._writer = SmallFileWriter("waiting uploads")

    def load(self) -> dict[int, bytes]:
        """Return the saved chunks by number, setting aside any damaged file. This call blocks."""
        if self._directory is None:
            return {}
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            paths = [path for path in self._directory.iterdir() if path.name.isascii() and path.name.isdigit()]
        except OSError as error:
            _log.warning("Cannot read the waiting uploads in %s: %s", self._directory, error)
            return {}
        chunks = {int(path.name): load_small_file(path, _CHUNK_BYTES, _check_chunk) for path in paths}
        return {number: content for number, content in chunks.items() if content}

    async def save(self, backlog: UploadBacklog) -> None:
        """Write the chunks that have changed. Those that cannot be written are left for a later call."""
        async with self._writer.lock:
            changes = backlog.collect_changes()
            try:
                for number, content in list(changes.items()):
                    if not await self._save_chunk(number, content):
                        return
                    del changes[number]
            finally:
                backlog.mark_unsaved(list(changes))

    async def _save_chunk(self, number: int, content: bytes) -> bool:
        if self._directory is None:
            return True
        path = self._directory / str(number)
        if content:
            return await self._writer.replace(path, content)
        with suppress(OSError):  # If the file remains, the next process finds that its entries are already uploaded.
            await asyncio.to_thread(path.unlink, missing_ok=True)
        return True


def _check_chunk(content: bytes) -> bytes:
    if len(content) % _RECORD.size:
        raise ValueError(f"its size is not a multiple of {_RECORD.size} bytes")
    return content
