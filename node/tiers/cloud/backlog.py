"""The keys of the fills that are waiting to be uploaded. Their payloads stay in memory or on disk until their turn.

A fill is *fresh* for `FRESH_S`, and most are uploaded within that time. The others join the *backlog*, a FIFO list in
chunks. `BacklogFiles` saves the fresh fills and each chunk as small files, so a save writes only the list's two ends.
A fill only ever moves to a chunk with a higher number, and those are saved first, so a crash during a save loses none.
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
# The member that encoded an image gets this long to upload it. Two simultaneous uploads would both find it missing.
HEAD_START_S = 2.0
KEYS_MAX = 400_000  # 29 MB. A default disk holds a quarter as many entries of 100 KB.
KEYS_MEMORY_SHARE = 1 / 16
CHUNK_KEYS = 1024

_RECORD = struct.Struct(f"<{PACKED_KEY_BYTES}sQ?")
_CHUNK_BYTES = CHUNK_KEYS * _RECORD.size
_FILE_BYTES_MAX = KEYS_MAX * _RECORD.size  # All fills may be fresh.
_FRESH = 0  # The number of the chunk that lists the fresh fills.

_log = logging.getLogger(__name__)


class WaitingFill(NamedTuple):
    key: bytes
    stamp: int
    is_image: bool
    """False for the links that accompany features. Progress reports leave those out."""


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
        self._delegated: deque[tuple[float, WaitingFill]] = deque()  # Fresh fills that another member encoded.
        self._chunks: dict[int, bytearray] = {}
        self._taken: list[tuple[int, WaitingFill]] = []  # With the number of the chunk that still saves each.
        self._changed: set[int] = set()
        self._next_number = _FRESH + 1

    def __len__(self) -> int:
        return self._count

    @property
    def has_backlog(self) -> bool:
        """Whether `take_oldest` has anything to return."""
        return bool(self._chunks)

    @property
    def has_changes(self) -> bool:
        return bool(self._changed)

    def add(self, fill: WaitingFill, now: float, *, is_delegated: bool = False) -> int:
        """Add a fill that has just been stored, and return the number of images dropped to make room."""
        waiting = self._delegated if is_delegated else self._fresh
        waiting.append((now, fill))
        self._changed.add(_FRESH)
        self._count += 1
        self.images += fill.is_image
        return self.trim()

    def age(self, now: float) -> None:
        """Move the fills that have waited for `FRESH_S` to the backlog."""
        for waiting in self._fresh, self._delegated:
            while waiting and now - waiting[0][0] >= FRESH_S:
                self._append(waiting.popleft()[1])
                self._changed.add(_FRESH)

    def take_fresh(self, now: float) -> WaitingFill | None:
        """Return a fill that has waited for less than `FRESH_S`, or None. Pass it to `finish` or `put_back`."""
        self.age(now)
        if self._delegated and now - self._delegated[0][0] >= HEAD_START_S:
            _, fill = self._delegated.popleft()
        elif self._fresh:
            _, fill = self._fresh.popleft()
        else:
            return None
        self._taken.append((_FRESH, fill))
        return fill

    def take_oldest(self) -> WaitingFill | None:
        """Return the first fill in the backlog, or None. Pass it to `finish` or `put_back`."""
        if not self._chunks:
            return None
        number = next(iter(self._chunks))
        fill = self._pop_oldest()
        self._taken.append((number, fill))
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
        changes = {number: self._pack_chunk(number) for number in sorted(self._changed, reverse=True)}
        self._changed.clear()
        return changes

    def mark_unsaved(self, numbers: list[int]) -> None:
        self._changed.update(numbers)

    def restore(self, chunks: dict[int, bytes]) -> None:
        """Load saved chunks into an empty backlog. They may exceed `keys_max` until the next call of `trim`."""
        self._chunks = {number: bytearray(chunks[number]) for number in sorted(chunks) if number != _FRESH}
        self._next_number = max([_FRESH, *chunks]) + 1
        for content in chunks.values():
            flags = content[_RECORD.size - 1 :: _RECORD.size]
            self._count += len(flags)
            self.images += len(flags) - flags.count(0)
        for record in _RECORD.iter_unpack(chunks.get(_FRESH, b"")):
            self._append(WaitingFill(*record))
            self._changed.add(_FRESH)

    def trim(self) -> int:
        """Drop the oldest fills beyond `keys_max`, and return the number of images among them."""
        before = self.images
        while self._count > max(self.keys_max, len(self._taken)):
            fill = self._pop_oldest() if self._chunks else (self._delegated or self._fresh).popleft()[1]
            self._count -= 1
            self.images -= fill.is_image
        return before - self.images

    def _pack_chunk(self, number: int) -> bytes:
        """Return the records of a chunk, including those whose uploads are in flight."""
        fills = [fill for chunk, fill in self._taken if chunk == number]
        if number == _FRESH:
            fills += (fill for _, fill in chain(self._fresh, self._delegated))
        return b"".join(_RECORD.pack(*fill) for fill in fills) + self._chunks.get(number, b"")

    def _release(self, fill: WaitingFill) -> None:
        number = next(chunk for chunk, taken in self._taken if taken == fill)
        self._taken.remove((number, fill))
        self._changed.add(number)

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
        chunks = {int(path.name): load_small_file(path, _FILE_BYTES_MAX, _check_chunk) for path in paths}
        return {number: content for number, content in chunks.items() if content}

    async def save(self, backlog: UploadBacklog) -> None:
        """Write the chunks that have changed. Those that cannot be written are left for a later call."""
        async with self._writer.lock:
            changes = backlog.collect_changes()
            try:
                for number, content in list(changes.items()):
                    if not await self.save_chunk(number, content):
                        return
                    del changes[number]
            finally:
                backlog.mark_unsaved(list(changes))

    async def save_chunk(self, number: int, content: bytes) -> bool:
        """Replace a chunk's file, or delete it if `content` is empty. Return False if that must be tried again."""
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
