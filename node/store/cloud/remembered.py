"""Persists the cloud directory's path, so that a restarted node does not mistake an unmounted one for empty."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from ....common.files import read_small_file, replace_small_file
from ....common.objectstore.objects import URL_CHARS_MAX, checked_url, directory_of
from ....common.objectstore.opening import open_objects

if TYPE_CHECKING:
    from ....common.objectstore.objects import Objects

_log = logging.getLogger(__name__)


def open_cloud(url: str, remembered: Path | None) -> Objects:
    """Open the object store at `url`. This call blocks.

    The path of a directory store is recorded in `state_path`, if given, for the mount check at the next startup.

    Raises:
        InvalidValue: If the URL is invalid or the store cannot be opened.
    """
    split = checked_url(url)
    if split.scheme != "file":
        return open_objects(url)
    directory = directory_of(split)
    was_used = remembered is not None and _read(remembered) == directory
    objects = open_objects(url, was_used=was_used)
    # This imports obstore. If it were missing, opening the store would already have failed.
    from ....common.objectstore.by_directory import is_marked

    if remembered is not None and not was_used and is_marked(directory):
        try:
            replace_small_file(remembered, os.fsencode(directory))
        except OSError as error:
            _log.warning("Cannot record %s for the mount check at the next startup: %s", directory, error)
    return objects


def _read(remembered: Path) -> Path | None:
    """Return the directory recorded in `state_path`, or None if the file is missing or unreadable."""
    try:
        content = read_small_file(remembered, URL_CHARS_MAX)
    except OSError as error:
        _log.warning("Cannot read %s: %s", remembered, error)
        return None
    return None if content is None else Path(os.fsdecode(content))
