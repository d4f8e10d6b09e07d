"""Hashes model files and locates the cache for what is derived from them."""

from __future__ import annotations

import os
from pathlib import Path

from ...compat import file_sha256


def hash_file(path: Path) -> bytes:
    """Return the file's SHA-256."""
    with path.open("rb") as file:
        return file_sha256(file)


def get_cache_directory() -> Path:
    """Return the directory for packed weights and runtime choices. Everything in it can be rebuilt offline."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "edgecache", "models")
