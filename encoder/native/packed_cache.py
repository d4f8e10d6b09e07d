"""Bounds the space of packed weights. Each training of a model would otherwise leave its file forever."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

BYTES_MAX = 2 * 1024**3

_loaded_names: ContextVar[set[str]] = ContextVar("loaded_names")


def record_load(path: Path) -> None:
    """Mark a packed file as the most recently loaded one, and as part of the model that is loading."""
    _loaded_names.get(set()).add(path.name)
    with suppress(OSError):
        os.utime(path)


@contextmanager
def evict_after_packing(directory: Path, kept_names: Iterable[str]) -> Iterator[None]:
    """Bound `directory` if the block packs a model. That model's files stay, as do `kept_names`.

    This waits for the end of the block, because a model may have two towers, and a subprocess may pack them.
    """
    before = _list_packed(directory)
    kept = set(kept_names)
    token = _loaded_names.set(kept)
    try:
        yield
    finally:
        _loaded_names.reset(token)
        after = _list_packed(directory)
        if added := after - before:
            evict_oldest(after, BYTES_MAX, kept | {path.name for path in added})


def evict_oldest(paths: Iterable[Path], bytes_max: int, kept_names: Collection[str] = ()) -> None:
    """Delete the oldest files beyond `bytes_max`, ignoring failures. A process that has mapped one can still use it."""
    files = []
    for path in paths:
        with suppress(OSError):
            status = path.stat()
            files.append((path.name in kept_names, status.st_mtime_ns, status.st_size, path))
    total_bytes = 0
    for is_kept, _, size_bytes, path in sorted(files, reverse=True):
        total_bytes += size_bytes
        if total_bytes > bytes_max and not is_kept:
            with suppress(OSError):
                path.unlink()


def _list_packed(directory: Path) -> set[Path]:
    """Return the packed files, including those that a crashed writer has left."""
    try:
        return {path for path in directory.iterdir() if path.suffix in (".vit", ".partial")}
    except OSError:
        return set()
