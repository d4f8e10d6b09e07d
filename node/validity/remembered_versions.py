"""Keeps invalidations on disk: features there outlive the process, so invalidations must too.

A second file beside it keeps the lengths of the features that users have put, and a third the versions to come.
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
    """Saves invalidations to one file and lengths to another. `path` None: nothing outlives the process."""

    def __init__(self, path: Path | None) -> None:
        """Reads `path` and `lengths.json` beside it, which blocks, and sets an unusable file aside."""
        self._path = path
        self._saved: dict[str, Current] = {}
        self._saved_coming: dict[str, Current] = {}
        self._saved_lengths: dict[bytes, Length] = {}
        self._saved_changes = 0  # as `Versions.changes` counts
        self._files = SmallFiles("invalidations")
        if path is None:
            return
        self._saved = _read_versions(path)
        self._saved_coming = _read_versions(path.with_name(COMING))
        lengths = _read(path.with_name(LENGTHS), dict[_Digest, Length])
        self._saved_lengths = {bytes.fromhex(encoder): said for encoder, said in lengths.items()}

    def restore(self, versions: Versions) -> None:
        """Add what was known before the restart to `versions`."""
        for name, current in self._saved.items():
            try:
                versions.table.hear_current(name, current)
            except InvalidValue as error:
                _log.warning("%s: %s", self._path, error)
        for name, coming in self._saved_coming.items():
            try:
                versions.table.hear_coming(name, coming)
            except InvalidValue as error:
                _log.warning("%s: %s", self._path, error)
        versions.registry.recall(self._saved_lengths)

    def has_news(self, versions: Versions) -> bool:
        """Whether the files should be written now, since `versions` has changed."""
        return self._path is not None and versions.revision.changes != self._saved_changes and self._files.are_due

    async def save(self, versions: Versions) -> bool:
        """Write what has changed in `versions`, on a thread; whether the disk now has all of it. Never raises."""
        if self._path is None:
            return False
        async with self._files.lock:
            changes, current, lengths = (
                versions.revision.changes,
                versions.table.current(),
                dict(versions.registry.lengths()),
            )
            coming = versions.table.coming()
            if current != self._saved:
                if not await self._replace(self._path, _by_name(current)):
                    return False
                self._saved = current
            if coming != self._saved_coming:
                if not await self._replace(self._path.with_name(COMING), _by_name(coming)):
                    return False
                self._saved_coming = coming
            if lengths != self._saved_lengths:
                by_encoder = {encoder.hex(): said for encoder, said in lengths.items()}
                if not await self._replace(self._path.with_name(LENGTHS), by_encoder):
                    return False
                self._saved_lengths = lengths
            self._saved_changes = changes
            return True

    async def _replace(self, path: Path, content: object) -> bool:
        return await self._files.replace(path, msgspec.json.format(msgspec.json.encode(content)))


def _read_versions(path: Path) -> dict[str, Current]:
    return {
        name: Current(said.counter, said.version, said.by) for name, said in _read(path, dict[str, _Current]).items()
    }


def _by_name(versions: Mapping[str, Current]) -> dict[str, _Current]:
    return {name: _Current(said.counter, said.version, said.by) for name, said in versions.items()}


def _read(path: Path, form: type[dict[_KeyT, _ValueT]]) -> dict[_KeyT, _ValueT]:
    """The content of the file at `path`; empty when there is none or it cannot be used."""
    return decoded_small_file(path, FILE_BYTES_MAX, msgspec.json.Decoder(form).decode) or {}
