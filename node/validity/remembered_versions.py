"""Persists invalidations, which must outlive the process because the features on disk do.

Two files next to the main one store the feature dimensions set by puts and the pending versions.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, TypeVar

import msgspec

from ...common.files import SmallFiles, decoded_small_file
from ...protocol.errors import InvalidValue
from ...protocol.messages import Length
from .version_table import Current
from .versions import Versions

FILE_BYTES_MAX = 64 * 1024
LENGTHS = "lengths.json"
COMING = "coming.json"

_Digest = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
_KeyT = TypeVar("_KeyT")
_ValueT = TypeVar("_ValueT")

_log = logging.getLogger(__name__)


class _Current(msgspec.Struct, frozen=True):
    counter: int
    version: str
    by: str = ""


class RememberedVersions:
    """Saves encoder versions and feature dimensions as JSON files. If `path` is None, nothing is saved."""

    def __init__(self, path: Path | None) -> None:
        """Read `path` and its sibling files, renaming any that are corrupt. This call blocks."""
        self._path = path
        self._saved: dict[str, Current] = {}
        self._saved_coming: dict[str, Current] = {}
        self._saved_lengths: dict[bytes, Length] = {}
        self._saved_changes = 0  # The value of `Revision.changes` at the last save.
        self._files = SmallFiles("invalidations")
        if path is None:
            return
        self._saved = _read_versions(path)
        self._saved_coming = _read_versions(path.with_name(COMING))
        dimensions = _read(path.with_name(LENGTHS), dict[_Digest, Length])
        self._saved_lengths = {bytes.fromhex(encoder): record for encoder, record in dimensions.items()}

    def restore(self, versions: Versions) -> None:
        """Merge the saved state into `versions`, logging and skipping invalid entries."""
        for name, current in self._saved.items():
            try:
                versions.table.hear_current(name, current)
            except InvalidValue as error:
                _log.warning("%s: %s", self._path, error)
        for name, pending in self._saved_coming.items():
            try:
                versions.table.hear_coming(name, pending)
            except InvalidValue as error:
                _log.warning("%s: %s", self._path, error)
        versions.registry.recall(self._saved_lengths)

    def has_news(self, versions: Versions) -> bool:
        """Return whether `versions` has changed since the last save and a write is due."""
        return self._path is not None and versions.revision.changes != self._saved_changes and self._files.are_due

    async def save(self, versions: Versions) -> bool:
        """Write the changed files on a thread and return whether everything is now saved. Never raises."""
        if self._path is None:
            return False
        async with self._files.lock:
            changes, current, dimensions = (
                versions.revision.changes,
                versions.table.current(),
                dict(versions.registry.lengths()),
            )
            pending = versions.table.coming()
            if current != self._saved:
                if not await self._replace(self._path, _by_name(current)):
                    return False
                self._saved = current
            if pending != self._saved_coming:
                if not await self._replace(self._path.with_name(COMING), _by_name(pending)):
                    return False
                self._saved_coming = pending
            if dimensions != self._saved_lengths:
                by_encoder = {encoder.hex(): record for encoder, record in dimensions.items()}
                if not await self._replace(self._path.with_name(LENGTHS), by_encoder):
                    return False
                self._saved_lengths = dimensions
            self._saved_changes = changes
            return True

    async def _replace(self, path: Path, content: object) -> bool:
        """Atomically replace `path` with `content` as JSON, and return whether that succeeded."""
        return await self._files.replace(path, msgspec.json.format(msgspec.json.encode(content)))


def _read_versions(path: Path) -> dict[str, Current]:
    return {
        name: Current(record.counter, record.version, record.by)
        for name, record in _read(path, dict[str, _Current]).items()
    }


def _by_name(versions: Mapping[str, Current]) -> dict[str, _Current]:
    return {name: _Current(record.counter, record.version, record.by) for name, record in versions.items()}


def _read(path: Path, form: type[dict[_KeyT, _ValueT]]) -> dict[_KeyT, _ValueT]:
    """Parse a JSON file as `schema`. Return an empty dict if it is missing or corrupt."""
    return decoded_small_file(path, FILE_BYTES_MAX, msgspec.json.Decoder(form).decode) or {}
