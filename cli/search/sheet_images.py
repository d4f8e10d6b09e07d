"""`similar --sheet`: writes the contact sheet of a search."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ...common.atomic_write import ORDINARY_MODE, replacing
from ...encoder.images.decoding import decode_image
from ...protocol.errors import ImageError, InvalidValue
from ..support.formatting import warn
from ..support.outputs import open_output
from ..support.terminal import hide_internal_names
from .contact_sheet import PICTURE_SIZE, Tile, draw_sheet
from .result_files import UNDECODABLE, find_picture, list_files

if TYPE_CHECKING:
    from PIL.Image import Image

    from ...client.similarity import Similar, SimilarMatch


async def write_sheet(
    output: str, subject: str, query: str | memoryview | None, results: Similar, names: Mapping[str, Sequence[str]]
) -> None:
    """Write the contact sheet of a search for `subject`, and say how many results have no picture.

    `names` has paths by digest, in addition to those in the labels.
    """
    files = [list_files(match.labels, names.get(match.digest, ())) for match in results]
    _check_not_among(output, [subject, *(file.path for of_match in files for file in of_match)])
    tiles = [await _create_tile(match, names.get(match.digest, ())) for match in results]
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


def _check_not_among(output: str, paths: Iterable[str]) -> None:
    if os.path.isfile(output) and any(os.path.isfile(path) and os.path.samefile(path, output) for path in paths):
        raise InvalidValue(f"--sheet {output}: this would overwrite the query or a result; choose another name")


async def _create_tile(match: SimilarMatch, paths: Sequence[str]) -> Tile:
    file, contents = await find_picture(match.digest, match.labels, paths)
    if isinstance(contents, str):
        return Tile(match.cosine, file.name, contents, file.sighting)
    return Tile(match.cosine, file.name, _decode_thumbnail(contents) or UNDECODABLE, file.sighting)


def _decode_thumbnail(data: bytes) -> Image | None:
    """Return an upright picture that fits in a tile, or None if `data` is not a supported image."""
    try:
        image = decode_image(data, min(PICTURE_SIZE))
    except ImageError:
        return None
    scale = min(PICTURE_SIZE[0] / image.width, PICTURE_SIZE[1] / image.height)
    return image.resize((max(1, round(image.width * scale)), max(1, round(image.height * scale))))
