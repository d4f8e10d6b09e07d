"""A JSON Lines writer whose earlier records survive a crash, a power failure or a full disk."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ....common.escaping import echo
from ..support.outputs import STANDARD_OUTPUT


class JsonLinesWriter:
    """Appends complete JSON lines to a file, or to standard output if the path is `-`."""

    def __init__(self, path: str) -> None:
        """Open `path` for appending. Raises `OSError` if it is not writable."""
        self._path = path
        self._file = None if path == STANDARD_OUTPUT else open(path, "ab+", buffering=0)  # noqa: SIM115
        if self._file is not None and self._file.seekable() and self._file.seek(0, os.SEEK_END):
            self._file.seek(-1, os.SEEK_END)
            if self._file.read(1) != b"\n":  # Terminate a line that a power failure truncated.
                self._append(b"\n")

    def write(self, fields: Mapping[str, Any]) -> None:
        """Append `fields` as one JSON line. If the disk is full, raises `OSError` and leaves no partial line."""
        line = json.dumps(fields)
        if self._file is None:
            echo(line, flush=True)
        else:
            self._append(line.encode() + b"\n")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _append(self, data: bytes) -> None:
        """Write all of `data`, or roll back the partial write and raise `OSError`."""
        assert self._file is not None
        written = 0
        try:
            while written < len(data):
                written += self._file.write(data[written:]) or 0
        except OSError as error:
            if written:
                with suppress(OSError):
                    self._file.truncate(os.fstat(self._file.fileno()).st_size - written)
            raise OSError(error.errno, error.strerror, self._path) from None
