"""Counts the files that a search for images passes over, so that a folder is never silently half read."""

from __future__ import annotations

import os
from collections import Counter

from .columns import shorten
from .escaping import escape_controls

# Rotated logs and split archives have an extension each. Files with further extensions count as "other".
EXTENSIONS_MAX = 1024
_EXTENSIONS_SHOWN = 5
_EXTENSION_COLUMNS_MAX = 16


class SkippedFiles:
    """The number of skipped files, in total and by extension."""

    def __init__(self) -> None:
        self.total = 0
        self._counts: Counter[str] = Counter()

    def add(self, path: str | os.PathLike[str]) -> None:
        self.total += 1
        extension = os.path.splitext(path)[1].lower()
        if extension in self._counts or len(self._counts) < EXTENSIONS_MAX:
            self._counts[extension] += 1

    def summarize(self) -> str:
        """Return a printable line such as `skipped 5 files not recognized as images: 4 .livp, 1 .txt`."""
        parts, others = [], self.total
        for extension, count in self._counts.most_common(_EXTENSIONS_SHOWN):
            name = shorten(escape_controls(extension), _EXTENSION_COLUMNS_MAX)
            parts.append(f"{count:,} {name or 'without an extension'}")
            others -= count
        if others:
            parts.append(f"{others:,} other")
        files = "file not recognized as an image" if self.total == 1 else "files not recognized as images"
        return f"skipped {self.total:,} {files}: {', '.join(parts)}"
