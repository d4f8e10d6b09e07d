"""Reads the lines of a plain or gzipped log in bounded memory."""

from __future__ import annotations

import contextlib
import gzip
import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TextIO

from ...protocol.errors import InvalidValue
from .log_lines import JQ_HINT, is_json

LINE_BYTES_MAX = 1 << 20
"""The limit for a line in UTF-8, without its line break."""
LINE_LIMIT = f"{LINE_BYTES_MAX >> 20} MiB"
_READ_CHARS = LINE_BYTES_MAX + 1
_SHORT_LINE_CHARS = LINE_BYTES_MAX // 4  # A character takes at most four bytes.
_GZIP = b"\x1f\x8b"
_WORKBOOK = b"PK\x03\x04"


class LogText:
    """A text file, and what the latest reading of it has left out."""

    def __init__(self, path: Path) -> None:
        self.zero_bytes = 0
        self.long_lines = 0
        self._path = path

    def read_lines(self, *, skip_long: bool) -> Iterator[str]:
        """Yield each line without its leading zero bytes, which logrotate's copytruncate can leave.

        Raises:
            InvalidValue: If a line exceeds `LINE_BYTES_MAX`. With `skip_long`, a blank line takes its place instead.
                Also if zero bytes remain in the first line, as in an encoding that is not read.
        """
        self.zero_bytes = 0
        self.long_lines = 0
        with self._open() as file:
            for number in itertools.count(1):
                line = file.readline(_READ_CHARS)
                if not line:
                    return
                if line[0] == "\0":
                    line = self._discard_zeros(line, file)
                if number == 1 and "\0" in line:
                    raise InvalidValue(f"{self._path}, line 1: invalid byte 0x00. Save the file as UTF-8.")
                if len(line) <= _SHORT_LINE_CHARS or _fits(line):
                    yield line
                elif skip_long:
                    while line and not line.endswith("\n"):
                        line = file.readline(_READ_CHARS)
                    self.long_lines += 1
                    yield "\n"
                else:
                    remedy = JQ_HINT if is_json(line) else "Shorten or remove it."
                    raise InvalidValue(f"{self._path}, line {number}: longer than the limit of {LINE_LIMIT}. {remedy}")

    def _discard_zeros(self, start: str, file: TextIO) -> str:
        """Return what follows the zeros in the line that begins with `start`, up to `_READ_CHARS` characters."""
        zeros = "\0" * len(start)
        while start == zeros:  # This is far faster than stripping gigabytes.
            self.zero_bytes += len(start)
            start = file.readline(_READ_CHARS)
        line = start.lstrip("\0")
        self.zero_bytes += len(start) - len(line)
        line = line.removeprefix("\ufeff")
        if not line.endswith("\n"):
            line += file.readline(_READ_CHARS - len(line))
        return line

    @contextlib.contextmanager
    def _open(self) -> Iterator[TextIO]:
        """Open the file. Its compression is detected from the content, not the name."""
        path = self._path
        if path.is_fifo() or path.is_char_device():
            raise InvalidValue(f"{path}: a log is read more than once, so it cannot be a pipe. Save it to a file.")
        with path.open("rb") as start:
            magic = start.read(4)
        if magic == _WORKBOOK:
            raise InvalidValue(f"{path}: a workbook or ZIP archive cannot be read. Save the table as CSV.")
        open_file: Any = gzip.open if magic.startswith(_GZIP) else open
        with open_file(path, "rb") as start:
            magic = start.read(4)
        encoding = "utf-8" if magic.startswith(b"\0") else json.detect_encoding(magic)  # The zeros are logrotate's.
        try:
            with open_file(path, "rt", encoding=encoding, errors="surrogateescape") as file:
                yield file
        except UnicodeDecodeError as error:  # Only UTF-16 and UTF-32 have faults that cannot be escaped.
            raise InvalidValue(f"{path}: invalid {encoding.upper()}: {error.reason}. Save the file as UTF-8.") from None


def _fits(line: str) -> bool:
    return len(line.removesuffix("\n").encode(errors="replace")) <= LINE_BYTES_MAX
