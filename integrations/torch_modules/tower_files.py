"""Keeps packed towers on disk for a user's later processes. Every failure only means that they pack again.

There are no locks, which a fork could copy or a stopped process could hold. Two processes write the same file twice.
"""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path
from typing import Final

from ...encoder.hub.model_files import get_cache_directory
from ...encoder.native.layers import Bytes
from ...encoder.native.packed_cache import evict_oldest
from ...encoder.native.packed_file import DamagedFile, PackedFile
from ...encoder.native.plan import Plan

# Each checkpoint of a training run leaves a file. SmolVLM's tower takes about a twentieth of this.
BYTES_MAX: Final = 2 * 1024**3

_log = logging.getLogger(__name__)


class TowerFile:
    """The file for the blocks of `plan`. `source` identifies the weights and their arithmetic."""

    def __init__(self, plan: Plan, source: str) -> None:
        self._directory = get_cache_directory() / "towers"
        sizes = [layer.packed_bytes for layer in plan.list_block_layers()]
        self._file = PackedFile(self._directory, plan, source, sizes)
        self._nbytes = sum(sizes)

    def load(self) -> list[Bytes] | None:
        """Return the mapped sections, or None if the file is missing or damaged."""
        try:
            _check_private(self._directory)
            sections = self._file.map_sections()
        except (OSError, DamagedFile) as error:
            _log.debug("The tower must be packed: %s", error)
            return None
        return sections

    def save(self, sections: list[Bytes]) -> list[Bytes]:
        """Store `sections` if possible, and return a mapped copy of them, or else `sections` themselves."""
        if self._nbytes > BYTES_MAX:
            return sections
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check_private(self._directory)
            evict_oldest(self._directory.iterdir(), BYTES_MAX - self._nbytes)
            self._file.save_privately(sections)
        except OSError as error:
            _log.debug("The packed tower stays in memory: %s", error)
        return self.load() or sections


def _check_private(directory: Path) -> None:
    """Raise `OSError` if another user could read the weights in `directory`, or replace them."""
    status = directory.stat()
    if sys.platform != "win32" and (status.st_uid != os.geteuid() or status.st_mode & 0o077):
        raise PermissionError(f"{directory} is not private")
