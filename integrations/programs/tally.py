"""Carries the counts of a program's processes to `edgecache run`.

A process may be killed at any moment, so it rewrites a small file after each event instead of reporting at exit.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from ..statistics import REASONS_MAX
from .hook.sitecustomize import NOTE_SUFFIX, leave_mark

_SUFFIX: Final = ".json"
_LOADED_SUFFIX: Final = ".loaded"
_EXPLAINED_SUFFIX: Final = ".explained"


class Tally(msgspec.Struct):
    """What happened to the models of one or more processes. The counts are those of `CacheInfo`."""

    models: int = 0
    hits: int = 0
    misses: int = 0
    native_misses: int = 0
    saved_s: float = 0.0
    bypasses: dict[str, int] = msgspec.field(default_factory=dict)
    notes: list[str] = msgspec.field(default_factory=list)
    """Why models or processes are missing from the counts."""

    def add(self, other: Tally) -> None:
        self.models += other.models
        self.hits += other.hits
        self.misses += other.misses
        self.native_misses += other.native_misses
        self.saved_s += other.saved_s
        for reason, count in other.bypasses.items():
            if reason not in self.bypasses and len(self.bypasses) >= REASONS_MAX:
                reason = "other reasons"
            self.bypasses[reason] = self.bypasses.get(reason, 0) + count
        self.notes = list(dict.fromkeys([*self.notes, *other.notes]))[:REASONS_MAX]


class _TallyFile:
    """The running total of one process."""

    def __init__(self, directory: str) -> None:
        self._path = os.path.join(directory, os.urandom(8).hex() + _SUFFIX)  # Process IDs get reused.
        self._total = Tally()
        self._size_bytes = 0
        self._lock = threading.RLock()

    def add(self, change: Tally) -> None:
        # The file is reopened each time, because a program may close descriptors that it does not know.
        with self._lock, suppress(OSError, UnicodeError):
            self._total.add(change)
            # Truncating would lose everything if the process died before the write, so padding covers the old text.
            data = msgspec.json.encode(self._total).ljust(self._size_bytes)
            with open(self._path, "r+b" if self._size_bytes else "wb", buffering=0) as file:
                file.write(data)
            self._size_bytes = len(data)


_files: dict[tuple[str, int], _TallyFile] = {}


def record(directory: str, change: Tally) -> None:
    """Add `change` to this process's file in `directory`. A forked child starts from zero."""
    key = directory, os.getpid()
    file = _files.get(key) or _files.setdefault(key, _TallyFile(directory))
    file.add(change)


def mark_loaded(directory: str, name: str) -> None:
    """Record that a model of the class `name` has been cached."""
    leave_mark(directory, name + _LOADED_SUFFIX)


def mark_explained(directory: str, name: str) -> None:
    """Record that a model of the class `name` appears in the counts or the notes."""
    leave_mark(directory, name + _EXPLAINED_SUFFIX)


def list_uncalled_models(directory: Path) -> list[str]:
    """Return the classes of the models whose cached methods no process has called."""
    loaded = sorted(directory.glob(f"*{_LOADED_SUFFIX}"))
    return [path.stem for path in loaded if not path.with_suffix(_EXPLAINED_SUFFIX).exists()]


def read_total(directory: Path) -> Tally:
    """Return the sum of what all processes have recorded, with the notes of those whose hook could not cache."""
    total = Tally()
    for path in sorted(directory.glob("*")):
        try:
            if path.suffix == _SUFFIX:
                total.add(msgspec.json.decode(path.read_bytes(), type=Tally))
            elif path.suffix == NOTE_SUFFIX:
                total.add(Tally(notes=[path.read_text(encoding="ascii")]))
        except (OSError, ValueError, msgspec.DecodeError):
            total.add(Tally(notes=["the counts of a process could not be read"]))
    return total
