"""Draws search results as a grid of pictures with their ranks, cosines and names."""

from __future__ import annotations

import io
import math
import textwrap
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

from PIL import Image, ImageDraw, ImageFont

from ...common.columns import shorten
from ...common.escaping import escape_controls

PICTURE_SIZE = 280, 210
_COLUMNS_MIN, _COLUMNS_MAX = 3, 5
_MARGIN, _GAP, _CAPTION_HEIGHT, _HEADER_HEIGHT, _LINE_HEIGHT = 28, 16, 60, 84, 22
_QUERY_SIDE = 64
_TEXT_CHARS_MAX = 200
_PAPER, _PLACEHOLDER, _TEXT, _DIM, _ACCENT, _WARNING = "#ffffff", "#eef0f3", "#17202c", "#5b6675", "#0072b2", "#b34700"
# Pillow's own font has only ASCII and a few symbols, so a system font is preferred.
_FONT_FILES = "DejaVuSans.ttf", "NotoSans-Regular.ttf", "Arial Unicode.ttf", "arial.ttf"


class Tile(NamedTuple):
    """One search result."""

    cosine: float
    name: str
    picture: Image.Image | str
    """A thumbnail within `PICTURE_SIZE`, or the text of a placeholder."""
    sighting: str = ""
    """Which camera showed the image, and when. It takes the place of a file's folder."""


def draw_sheet(tiles: Sequence[Tile], title: str, subtitle: str, query: Image.Image | None, warning: str) -> bytes:
    """Return a PNG of `tiles` below a heading with the `query` image, and above the `warning`, if there are any."""
    rows = math.ceil(len(tiles) / _COLUMNS_MAX)
    columns = max(_COLUMNS_MIN, math.ceil(len(tiles) / rows))
    step_x, step_y = PICTURE_SIZE[0] + _GAP, PICTURE_SIZE[1] + _CAPTION_HEIGHT
    width, grid_top = 2 * _MARGIN + columns * step_x - _GAP, _MARGIN + _HEADER_HEIGHT
    notes = textwrap.wrap(escape_controls(f"Warning: {warning}"), 32 * columns) if warning else []
    grid_bottom = grid_top + rows * step_y
    sheet = Image.new("RGB", (width, grid_bottom + len(notes) * _LINE_HEIGHT + _GAP), _PAPER)
    draw, left = ImageDraw.Draw(sheet), _MARGIN
    if query is not None:
        query = query.copy()
        query.thumbnail((2 * _QUERY_SIDE, _QUERY_SIDE))
        sheet.paste(query, (left, _MARGIN))
        left += query.width + _GAP
    _write(draw, (left, _MARGIN), title, 26, _TEXT, width - _MARGIN - left)
    _write(draw, (left, _MARGIN + 38), subtitle, 16, _DIM, width - _MARGIN - left)
    for index, tile in enumerate(tiles):
        row, column = divmod(index, columns)
        _draw_tile(sheet, _MARGIN + column * step_x, grid_top + row * step_y, index + 1, tile)
    for index, line in enumerate(notes):
        _write(draw, (_MARGIN, grid_bottom + index * _LINE_HEIGHT), line, 16, _WARNING, width - 2 * _MARGIN)
    file = io.BytesIO()
    sheet.save(file, "PNG")
    return file.getvalue()


def _draw_tile(sheet: Image.Image, left: int, top: int, rank: int, tile: Tile) -> None:
    draw, (width, height) = ImageDraw.Draw(sheet), PICTURE_SIZE
    draw.rectangle((left, top, left + width - 1, top + height - 1), _PLACEHOLDER)
    if isinstance(tile.picture, str):
        draw.text((left + width // 2, top + height // 2), tile.picture, _DIM, _load_font(16), anchor="mm")
    else:
        corner = left + (width - tile.picture.width) // 2, top + (height - tile.picture.height) // 2
        sheet.paste(tile.picture, corner)
    folder, _, name = tile.name.rpartition("/")
    if tile.sighting:
        folder = tile.sighting
    top += height + 6
    rank_width = _write(draw, (left, top), f"{rank}  ", 16, _ACCENT, width)
    cosine_width = round(_load_font(16).getlength(cosine := f"  {tile.cosine:.3f}"))
    _write(draw, (left + width - cosine_width, top), cosine, 16, _ACCENT, width)
    _write(draw, (left + rank_width, top), name, 16, _TEXT, width - rank_width - cosine_width)
    _write(draw, (left + rank_width, top + _LINE_HEIGHT), folder, 13, _DIM, width - rank_width)


def _write(draw: ImageDraw.ImageDraw, corner: tuple[int, int], text: str, size: int, color: str, room: int) -> int:
    """Write one line, shortened to `room` pixels, and return its width."""
    font, text = _load_font(size), escape_controls(text)
    for columns in range(_TEXT_CHARS_MAX, 1, -1):
        if font.getlength(line := shorten(text, columns)) <= room:
            break
    draw.text(corner, line, color, font)
    return round(font.getlength(line))


@cache
def _load_font(size: int) -> ImageFont.FreeTypeFont | ImageFont.ImageFont:
    for name in _FONT_FILES:
        try:
            return ImageFont.truetype(name, size)
        except OSError:
            continue
    return ImageFont.load_default(size)
