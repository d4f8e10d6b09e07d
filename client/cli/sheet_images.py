"""`similar --sheet`: finds the results' pictures among the files that this device can read. Nodes store no images."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ...common.atomic_write import ORDINARY_MODE, replacing
from ...encoder.images.decoding import decode_image
from ...protocol.errors import ImageError, InvalidValue
from ...protocol.keys import digest_of
from ..images.files import Unreadable
from .contact_sheet import PICTURE_SIZE, Tile, draw_sheet
from .formatting import warn
from .inputs import FILE_BYTES_MAX, read_file
from .label_text import NO_LABEL, describe_name, describe_period, locate_file
from .outputs import open_output
from .terminal import hide_internal_names

if TYPE_CHECKING:
    from PIL.Image import Image

    from ...protocol.labels import ImageLabel
    from ..similarity import Similar, SimilarMatch


_VIDEO_FRAME = re.compile(r".* at \d+\.\d s", re.DOTALL)  # The name that `watch` gives the frame of a recording.


class _File(NamedTuple):
    """A file that may be a result's image. `host` is "" for this device."""

    name: str
    path: str
    host: str = ""
    sighting: str = ""


async def write_sheet(
    output: str, subject: str, query: str | memoryview | None, results: Similar, names: Mapping[str, Sequence[str]]
) -> None:
    """Write the contact sheet of a search for `subject`, and say how many results have no picture.

    `names` has paths by digest, in addition to those in the labels.
    """
    files = [_list_files(match, names.get(match.digest, ())) for match in results]
    _check_not_among(output, [subject, *(file.path for of_match in files for file in of_match)])
    tiles = [await _create_tile(match, of_match) for match, of_match in zip(results, files, strict=True)]
    subtitle = hide_internal_names(f"Ranked by cosine similarity, with {results.encoder or 'the default encoder'}")
    picture = _decode_thumbnail(bytes(query)) if isinstance(query, memoryview) else None
    sheet = draw_sheet(tiles, f"Most similar to {subject}", subtitle, picture, results.warning)
    _save(output, sheet)
    placeholders = sum(isinstance(tile.picture, str) for tile in tiles)
    gaps = f"; this device has no picture for {placeholders} of {len(tiles)} results" if placeholders else ""
    warn(f"wrote {output}{gaps}")


def _save(output: str, sheet: bytes) -> None:
    """Write `sheet` atomically, so that a full disk leaves the previous one intact."""
    path = Path(os.path.realpath(output) if os.path.islink(output) else output)
    if path.exists() and not path.is_file():  # A pipe or a device must not be replaced.
        opened = open_output(output)
    else:
        opened = replacing(path, stat.S_IMODE(path.stat().st_mode) if path.exists() else ORDINARY_MODE)
    with opened as file:
        file.write(sheet)


def _list_files(match: SimilarMatch, paths: Sequence[str]) -> list[_File]:
    """Return the files to try. Another device's path is among them, because it may be on a shared drive."""
    files = [_File(path, os.path.abspath(path)) for path in paths]
    for label in match.labels:
        host, path = locate_file(label)
        if path or (label.name and not _VIDEO_FRAME.fullmatch(label.name)):
            files.append(
                _File(describe_name(label), path or os.path.abspath(label.name), host, _describe_sighting(label))
            )
    return files


def _describe_sighting(label: ImageLabel) -> str:
    """Return the camera and the time of a video frame, or "" for a photograph."""
    return f"{label.camera} {describe_period(label)}".rstrip() if label.camera else ""


def _check_not_among(output: str, paths: Iterable[str]) -> None:
    if _is_regular(output) and any(_is_regular(path) and os.path.samefile(path, output) for path in paths):
        raise InvalidValue(f"--sheet {output}: this would overwrite the query or a result; choose another name")


def _is_regular(path: str) -> bool:
    """Return whether `path` is an ordinary file. A label could also name a pipe or a device."""
    return os.path.isfile(path)


async def _create_tile(match: SimilarMatch, files: Sequence[_File]) -> Tile:
    """Return a tile with the picture of the first file that has the result's digest, or else with a placeholder."""
    placeholders = []
    for file in files:
        tile = Tile(match.cosine, file.name, await _load_picture(file, match.digest), file.sighting)
        if not isinstance(tile.picture, str):
            return tile
        placeholders.append(tile)
    if placeholders:
        return placeholders[0]
    if match.labels:
        label = match.labels[0]
        sighting = _describe_sighting(label) if label.name else describe_period(label)
        return Tile(match.cosine, describe_name(label) or label.camera, "Video frames are not stored", sighting)
    return Tile(match.cosine, NO_LABEL, "File is unknown")


async def _load_picture(file: _File, digest: str) -> Image | str:
    """Return a thumbnail of `file` if it has `digest`, or else the reason why there is none."""
    elsewhere = "On another device" if file.host else ""
    if not _is_regular(file.path):
        return elsewhere or "File is missing"
    try:
        data = await read_file(file.path, FILE_BYTES_MAX)
    except Unreadable:
        return elsewhere or "File cannot be read"
    if not isinstance(data, bytes) or digest_of(data).hex() != digest:
        return elsewhere or "File has changed"
    return _decode_thumbnail(data) or "File cannot be decoded"


def _decode_thumbnail(data: bytes) -> Image | None:
    """Return an upright picture that fits in a tile, or None if `data` is not a supported image."""
    try:
        image = decode_image(data, min(PICTURE_SIZE))
    except ImageError:
        return None
    scale = min(PICTURE_SIZE[0] / image.width, PICTURE_SIZE[1] / image.height)
    return image.resize((max(1, round(image.width * scale)), max(1, round(image.height * scale))))
