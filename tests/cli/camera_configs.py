"""Configuration files for `edgecache watch`."""

from __future__ import annotations

from pathlib import Path

from edgecache.cli.cameras.watch_config import WatchSettings

DEFAULTS = WatchSettings(5, 0.9, False, False)
URL = "rtsp://admin:hunter2@camera/live"
YARD = f"[cameras.yard]\nsource = '{URL}'\n"


def write_config(directory: Path, text: str) -> Path:
    (directory / "cameras.toml").write_text(text)
    return directory / "cameras.toml"
