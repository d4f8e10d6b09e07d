"""Appends JSON objects to a file, one a line, so that a crash, a power cut or a full disk costs none of the others."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from .outputs import STANDARD_OUTPUT


class JsonLines:
    """A file that grows by whole lines. `-` is standard output."""

    def __init__(self, path: str) -> None:
        """OSError if nothing can be written there."""
        self._path = path
        self._file = None if path == STANDARD_OUTPUT else open(path, "ab+", buffering=0)  # noqa: SIM115
        if self._file is not None and self._file.seekable() and self._file.seek(0, os.SEEK_END):
            self._file.seek(-1, os.SEEK_END)
            if self._file.read(1) != b"\n":  # a line that a power cut left behind
                self._append(b"\n")

    def write(self, fields: Mapping[str, Any]) -> None:
        """Add one line; OSError, and no part of it, if the disk is full."""
        line = json.dumps(fields)
        if self._file is None:
            print(line, flush=True)
        else:
            self._append(line.encode() + b"\n")

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()

    def _append(self, data: bytes) -> None:
        assert self._file is not None
        done = 0
        try:
            while done < len(data):
                done += self._file.write(data[done:]) or 0
        except OSError as error:
            if done:
                with suppress(OSError):
                    self._file.truncate(os.fstat(self._file.fileno()).st_size - done)
            raise OSError(error.errno, error.strerror, self._path) from None
