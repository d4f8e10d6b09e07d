"""An in-memory file system for the disk store, with fault injection.

It tracks which data has been synced. After a simulated power cut, synced data survives, while each later write is
applied fully, partly (by sector) or not at all, in any order. Files created, renamed or deleted since the last sync may
be in either state. Tests inject other faults by setting `free_bytes`, `error` or `read_error`.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Sequence

SECTOR_BYTES = 512


class MemoryFile:
    """A fixed-size in-memory file that tracks its unsynced writes."""

    def __init__(self, directory: MemoryDirectory, content: bytearray) -> None:
        self.nbytes = len(content)
        self.content = content
        self.unsynced: list[tuple[int, bytes]] = []
        self.durable = bytearray(content)
        self._directory = directory

    def read(self, nbytes: int, offset: int) -> bytes:
        """Return up to `nbytes` bytes starting at `offset`."""
        self._directory.raise_read_error()
        return bytes(self.content[offset : offset + nbytes])

    def fileno(self) -> int:
        return -1

    def read_nowait(self, nbytes: int, offset: int) -> memoryview | None:
        """Treat a file as page-cached while it has unsynced writes, so that simulations take both read paths."""
        is_cached = self.unsynced and self._directory.read_error is None
        return memoryview(self.read(nbytes, offset)) if is_cached else None

    def write(self, parts: Sequence[bytes | memoryview], offset: int) -> None:
        """Write the concatenated `parts` at `offset`. The data is not durable until `sync` is called."""
        self._directory.raise_write_error()
        written = b"".join(parts)
        assert offset + len(written) <= self.nbytes, "write extends past the end of the segment"
        self.content[offset : offset + len(written)] = written
        self.unsynced.append((offset, written))

    def sync(self) -> None:
        """Make all writes durable."""
        self._directory.raise_write_error()
        for offset, written in self.unsynced:
            self.durable[offset : offset + len(written)] = written
        self.unsynced.clear()

    def after_power_cut(self, rng: random.Random) -> bytearray:
        """Return the content after a power cut, with unsynced writes randomly applied, torn or lost."""
        content = bytearray(self.durable)
        for offset, written in rng.sample(self.unsynced, len(self.unsynced)):
            fate = rng.choice(("whole", "nothing", "torn"))
            for at in range(0, len(written), SECTOR_BYTES) if fate != "nothing" else ():
                if fate == "whole" or rng.random() < 0.5:
                    sector = written[at : at + SECTOR_BYTES]
                    content[offset + at : offset + at + len(sector)] = sector
        return content


class MemoryDirectory:
    """The in-memory files of one disk store."""

    def __init__(self, files: dict[str, bytearray] | None = None) -> None:
        self.free_bytes: int | None = None
        """Bytes that can still be allocated; None for no limit."""
        self.error: int | None = None
        """The errno that every write raises from now on."""
        self.read_error: int | None = None
        """The errno that every read raises from now on."""
        self._files = {name: MemoryFile(self, content) for name, content in (files or {}).items()}
        self._durable = dict(self._files)

    def raise_write_error(self) -> None:
        """Raise the injected write error, if there is one."""
        if self.error is not None:
            raise OSError(self.error, os.strerror(self.error))

    def raise_read_error(self) -> None:
        """Raise the injected read error, if there is one."""
        if self.read_error is not None:
            raise OSError(self.read_error, os.strerror(self.read_error))

    def names(self) -> list[str]:
        """Return the file names in sorted order."""
        return sorted(self._files)

    def create(self, name: str, nbytes: int) -> MemoryFile:
        """Create and return a zero-filled file. Raises `OSError` if it exists or there is not enough free space."""
        self.raise_write_error()
        if name in self._files:
            raise FileExistsError(errno.EEXIST, name)
        if self.free_bytes is not None:
            if nbytes > self.free_bytes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self.free_bytes -= nbytes
        self._files[name] = MemoryFile(self, bytearray(nbytes))
        return self._files[name]

    def open(self, name: str) -> MemoryFile:
        """Return an existing file. Raises `FileNotFoundError` if it does not exist."""
        self.size(name)
        return self._files[name]

    def size(self, name: str) -> int:
        """Return a file's size in bytes. Raises `FileNotFoundError` if it does not exist."""
        if name not in self._files:
            raise FileNotFoundError(errno.ENOENT, name)
        return self._files[name].nbytes

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any file already named `new`."""
        self.raise_write_error()
        self._files[new] = self._files.pop(old)

    def remove(self, name: str) -> None:
        """Delete the file."""
        self.raise_write_error()
        self.size(name)
        file = self._files.pop(name)
        if self.free_bytes is not None:
            self.free_bytes += file.nbytes

    def sync(self) -> None:
        """Make the list of files durable."""
        self.raise_write_error()
        self._durable = dict(self._files)

    def close(self) -> None:
        """Do nothing: there are no descriptors."""

    def after_process_crash(self) -> MemoryDirectory:
        """Return a copy of the directory as it would be after SIGKILL, with all writes intact."""
        return MemoryDirectory({name: bytearray(file.content) for name, file in self._files.items()})

    def after_power_cut(self, rng: random.Random) -> MemoryDirectory:
        """Return a copy of the directory in which unsynced changes are randomly applied, torn or lost."""
        names = [name for name in self._files if name in self._durable or rng.random() < 0.5]
        names += [name for name in self._durable if name not in self._files and rng.random() < 0.5]
        files = {name: self._files.get(name) or self._durable[name] for name in names}
        return MemoryDirectory({name: file.after_power_cut(rng) for name, file in files.items()})
