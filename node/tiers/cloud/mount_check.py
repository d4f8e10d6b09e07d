"""Persists the cloud directory's path, so that a restarted node does not mistake an unmounted one for empty."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from ....common.files import read_small_file, replace_small_file
from ....common.objectstore.base import URL_CHARS_MAX, file_url_to_path, parse_store_url
from ....common.objectstore.factory import open_object_store

if TYPE_CHECKING:
    from ....common.objectstore.base import ObjectStore

_log = logging.getLogger(__name__)


def open_cloud(url: str, state_path: Path | None) -> ObjectStore:
    """Open the object store at `url`. This call blocks.

    The path of a directory store is recorded in `state_path`, if given, for the mount check at the next startup.

    Raises:
        InvalidValue: If the URL is invalid or the store cannot be opened.
    """
    split = parse_store_url(url)
    if split.scheme != "file":
        return open_object_store(url)
    directory = file_url_to_path(split)
    was_used = state_path is not None and _read_saved_directory(state_path) == directory
    objects = open_object_store(url, was_used=was_used)
    # This imports obstore. If it were missing, opening the store would already have failed.
    from ....common.objectstore.directory_store import has_marker

    if state_path is not None and not was_used and has_marker(directory):
        try:
            replace_small_file(state_path, os.fsencode(directory))
        except OSError as error:
            _log.warning("Cannot record %s for the mount check at the next startup: %s", directory, error)
    return objects


def _read_saved_directory(state_path: Path) -> Path | None:
    """Return the directory recorded in `state_path`, or None if the file is missing or unreadable."""
    try:
        content = read_small_file(state_path, URL_CHARS_MAX)
    except OSError as error:
        _log.warning("Cannot read %s: %s", state_path, error)
        return None
    return None if content is None else Path(os.fsdecode(content))
