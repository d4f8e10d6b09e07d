"""Checks that output files are writable before a long run starts."""

from __future__ import annotations

from pathlib import Path

from ...protocol.errors import InvalidValue


def check_writable(path: Path) -> None:
    """Raise `InvalidValue` if `path` cannot be written. An existing file is left unchanged."""
    if not path.parent.is_dir():
        raise InvalidValue(f"{path}: there is no directory {path.parent}")
    existed = path.exists()
    try:
        path.open("ab").close()
    except OSError as error:
        raise InvalidValue(f"{path}: cannot be written: {error.strerror}") from None
    if not existed:
        path.unlink()
