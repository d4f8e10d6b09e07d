"""Remembers over a restart which directory was the cloud, so that a node does not take an unmounted one for empty."""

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
    """The object store at `url`, a blocking call. InvalidValue. With `remembered` None nothing is remembered."""
    split = checked_url(url)
    if split.scheme != "file":
        return open_objects(url)
    directory = directory_of(split)
    was_used = remembered is not None and _read(remembered) == directory
    objects = open_objects(url, was_used=was_used)
    # Loads obstore; open_objects has reported it if it is not installed.
    from ....common.objectstore.by_directory import is_marked

    if remembered is not None and not was_used and is_marked(directory):
        try:
            replace_small_file(remembered, os.fsencode(directory))
        except OSError as error:
            _log.warning("the next start cannot check whether %s is mounted: %s", directory, error)
    return objects


def _read(remembered: Path) -> Path | None:
    try:
        content = read_small_file(remembered, URL_CHARS_MAX)
    except OSError as error:
        _log.warning("%s cannot be read: %s", remembered, error)
        return None
    return None if content is None else Path(os.fsdecode(content))
