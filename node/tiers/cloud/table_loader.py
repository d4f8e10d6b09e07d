"""Loads the table of each feature library in the background, and divides a fixed amount of memory between them.

A library that is being loaded takes its room from those that were requested least recently. One that has lost entries
takes room only from idle libraries, or two versions that are both in use would download their indexes in turns forever.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ....common.malloc_tuning import release_free_memory
from ....common.objectstore.pack_reader import read_index
from ....common.objectstore.pack_table import ROW, PackLocation, PackTable
from ....common.tasks import spawn
from ....protocol.errors import CorruptPayload

if TYPE_CHECKING:
    from ....common.objectstore.base import ListedObject, ObjectStore
    from ....common.objectstore.pack import PackIndex
    from .table_files import TableFiles

MEMORY_SHARE = 4  # The tables may use a quarter of `--memory`. The memory tier shrinks as they grow.
TABLE_ENTRIES_MIN = 350_000
TABLE_BYTES_MIN = TABLE_ENTRIES_MIN * ROW.itemsize
IDLE_S = 300.0
# Downloaded indexes join the table once they have this many entries, or a quarter as many as the table.
MERGE_ENTRIES_MIN = 32_768
_CONCURRENT_READS_MAX = 8

_log = logging.getLogger(__name__)


def table_bytes_max_for(memory_bytes: int) -> int:
    """Return the memory that the tables of all libraries may use together."""
    return max(TABLE_BYTES_MIN, memory_bytes // MEMORY_SHARE)


@dataclass(slots=True, eq=False)
class Library:
    """The packs of one encoder, and how far they have been loaded."""

    encoder: bytes
    table: PackTable = field(default_factory=PackTable)
    listed: dict[str, ListedObject] = field(default_factory=dict)
    corrupt: set[ListedObject] = field(default_factory=set)
    gone: set[str] = field(default_factory=set)
    """The packs that were deleted or archived when they were read. The next listing gives them another chance."""
    requested_at: float = -math.inf
    lacking_room: int | None = None
    """The number of entries that it had room for when it did not fit, or None if it fits."""
    should_restore: bool = True
    """Whether the disk may have more of its table than memory does."""
    loading: asyncio.Task[None] | None = None
    loading_since: float = -math.inf
    error: str = ""
    """Why the last load left some packs unread."""

    def find(self, digest: bytes) -> PackLocation | None:
        """Return the location of an image's payload in a pack that still exists. This ignores tombstones."""
        for location in self.table.find(digest):
            if location.pack in self.listed and location.pack not in self.gone:
                return location
        return None

    def select_unread(self, packs: Iterable[ListedObject]) -> list[ListedObject]:
        """Return those of `packs` that may have entries which the table lacks."""
        loaded = self.table.packs
        return [pack for pack in packs if not (pack.name in loaded or pack.name in self.gone or pack in self.corrupt)]

    def list_stale(self) -> set[str]:
        """Return the packs in the table that no longer exist."""
        return {name for name in self.table.packs if name not in self.listed or name in self.gone}


class TableLoader:
    """Keeps each library's table in step with the latest listing of its packs."""

    def __init__(
        self, objects: ObjectStore, now: Callable[[], float], bytes_max: int, files: TableFiles | None
    ) -> None:
        self.libraries: dict[bytes, Library] = {}
        """By encoder, the least recently requested first. Those that only deletes have used come before all others."""
        self.entries_max = bytes_max // ROW.itemsize
        self._objects = objects
        self._now = now
        self._files = files
        self._lock = asyncio.Lock()  # Held while a thread builds, reads or saves any table.
        self._unsaved: set[bytes] = set()
        self._saving: asyncio.Task[None] | None = None

    @property
    def entries(self) -> int:
        return sum(len(library.table) for library in self.libraries.values())

    def record_request(self, encoder: bytes) -> None:
        if (library := self.libraries.pop(encoder, None)) is not None:
            if library.requested_at == -math.inf:  # A delete may have loaded as much as fit beside the others.
                library.lacking_room = None
            library.requested_at = self._now()
            self.libraries[encoder] = library

    def record_gone(self, encoder: bytes, pack: str) -> None:
        self.libraries[encoder].gone.add(pack)

    def record_listing(self, encoder: bytes, packs: Iterable[ListedObject]) -> None:
        """Replace the known packs of `encoder`, and start loading the difference."""
        listed = {pack.name: pack for pack in packs}
        if encoder not in self.libraries:
            if not listed:
                return
            self.libraries = {encoder: Library(encoder)} | self.libraries
        library = self.libraries[encoder]
        library.listed = listed
        library.corrupt.intersection_update(listed.values())
        library.gone.intersection_update(library.table.packs)  # These stay hidden until their rows are dropped.
        self.start(library)

    def start(self, library: Library) -> None:
        """Start loading whatever `library` lacks and has room for, unless that is under way."""
        if library.loading is not None:
            return
        if not library.select_unread(library.listed.values()):
            library.lacking_room = None
        if self._has_work(library):
            library.loading_since = self._now()
            library.loading = spawn(self._load(library))
        else:
            library.error = ""

    def delete_file(self, encoder: bytes) -> None:
        """Delete the saved table of an encoder whose packs are all gone."""
        if not (library := self.libraries.get(encoder)) or not library.table.packs:  # Otherwise its load will.
            self._save_later(encoder)

    async def close(self) -> None:
        """Stop loading, and save what has been loaded."""
        tasks = [library.loading for library in self.libraries.values() if library.loading is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._saving is not None:
            await self._saving

    # Loading

    def _has_work(self, library: Library) -> bool:
        has_unread = bool(library.select_unread(library.listed.values()))
        return bool(library.list_stale()) or (has_unread and self._may_grow(library))

    async def _load(self, library: Library) -> None:
        saved_packs = library.table.packs
        try:
            if library.should_restore:
                await self._restore(library)
                saved_packs = library.table.packs
            while self._has_work(library):  # Another listing may arrive meanwhile.
                await self._drop_stale(library)
                await self._download(library)
            if not library.select_unread(library.listed.values()):
                library.lacking_room = None
            library.error = ""
        except (OSError, MemoryError) as error:
            if not library.error:
                _log.warning("Cannot read packs from the cloud: %s", error)
            library.error = str(error) or type(error).__name__
        finally:
            library.loading = None
            if library.table.packs != saved_packs:
                self._save_later(library.encoder)

    async def _restore(self, library: Library) -> None:
        async with self._lock:
            saved = PackTable()
            if self._files is not None:
                saved = await asyncio.to_thread(self._files.load, library.encoder)
                saved = await asyncio.to_thread(saved.without_packs, saved.packs.keys() - library.listed.keys())
                if len(saved) > len(library.table):
                    await self._install(library, saved)
            library.should_restore = len(saved) > len(library.table)

    async def _drop_stale(self, library: Library) -> None:
        if stale := library.list_stale():
            async with self._lock:
                library.table = await asyncio.to_thread(library.table.without_packs, stale)
                library.gone -= stale
                if library.lacking_room is not None:  # The remaining packs may fit now.
                    library.lacking_room = 0

    async def _download(self, library: Library) -> None:
        """Add the unread packs while there is room. Raises `OSError` if some could not be read."""
        unread = library.select_unread(library.listed.values())
        indexes: dict[str, PackIndex] = {}
        errors: list[OSError] = []

        async def read(pack: ListedObject) -> None:
            try:
                if (index := await read_index(self._objects, pack.name, pack.size, library.encoder)) is None:
                    library.gone.add(pack.name)
                else:
                    indexes[pack.name] = index
            except CorruptPayload as error:
                library.corrupt.add(pack)
                _log.warning("Skipping pack %s…: %s", pack.name[-64:][:8], error)
            except OSError as error:
                errors.append(error)

        for at in range(0, len(unread), _CONCURRENT_READS_MAX):
            if not self._may_grow(library) or len(errors) >= _CONCURRENT_READS_MAX:
                break
            await asyncio.gather(*map(read, unread[at : at + _CONCURRENT_READS_MAX]))
            loaded = len(library.table)
            merge_at = min(max(MERGE_ENTRIES_MIN, loaded // 4), self._measure_room(library) - loaded)
            if sum(map(len, indexes.values())) > merge_at:
                await self._merge(library, indexes)
                indexes.clear()
        if indexes:
            await self._merge(library, indexes)
            indexes.clear()
        if len(unread) > _CONCURRENT_READS_MAX:
            await asyncio.to_thread(release_free_memory)
        if errors:
            raise errors[0]

    async def _merge(self, library: Library, indexes: Mapping[str, PackIndex]) -> None:
        async with self._lock:
            await self._install(library, await asyncio.to_thread(library.table.with_packs, indexes))

    def _save_later(self, encoder: bytes) -> None:
        if self._files is not None:
            self._unsaved.add(encoder)
            if self._saving is None or self._saving.done():
                self._saving = spawn(self._save(self._files))

    async def _save(self, files: TableFiles) -> None:
        while self._unsaved:
            async with self._lock:
                encoder = self._unsaved.pop()
                await asyncio.to_thread(files.save, encoder, self.libraries.get(encoder, Library(encoder)).table)

    # Dividing the memory

    def _list_yielding(self, library: Library) -> list[Library]:
        """Return the libraries from which `library` may take room, the least recently requested first."""
        if library.requested_at == -math.inf:
            return []
        libraries = list(self.libraries.values())
        earlier = libraries[: libraries.index(library)]
        if library.lacking_room is None:
            return earlier
        return [other for other in earlier if self._now() - other.requested_at > IDLE_S]

    def _measure_room(self, library: Library) -> int:
        """Return the number of entries that the table of `library` may have."""
        claimable = sum(len(each.table) for each in (library, *self._list_yielding(library)))
        return self.entries_max - self.entries + claimable

    def _may_grow(self, library: Library) -> bool:
        return library.lacking_room is None or self._measure_room(library) > library.lacking_room

    async def _install(self, library: Library, table: PackTable) -> None:
        """Give `library` as much of `table` as it has room for, and shrink the others. The caller holds the lock."""
        room = self._measure_room(library)
        yielding = self._list_yielding(library)
        if len(table) > room:
            table = await asyncio.to_thread(table.truncated, room)
            library.lacking_room = room
        library.table = table
        for other in yielding:
            if (excess := self.entries - self.entries_max) > 0 and other.table:
                other.lacking_room = max(0, len(other.table) - excess)
                other.table = await asyncio.to_thread(other.table.truncated, other.lacking_room)
                other.should_restore = True
