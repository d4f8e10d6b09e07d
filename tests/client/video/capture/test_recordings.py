"""Tests that video files yield the images that a player shows."""

from __future__ import annotations

import struct
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from edgecache.client.video.capture.recordings import read_video
from edgecache.client.video.capture.sources import parse_source

from tests.client.video.films import CORRIDOR, film

av = pytest.importorskip("av")


def read(path: Path) -> list[Any]:
    return list(read_video(parse_source(path), 10))


@pytest.mark.parametrize(
    ("matrix", "expected"),
    [
        ((-1, 0, 0, 1), CORRIDOR[:, ::-1]),
        ((1, 0, 0, -1), CORRIDOR[::-1]),
        ((0, -1, 1, 0), np.rot90(CORRIDOR)),
        ((-1, 0, 0, -1), np.rot90(CORRIDOR, 2)),
        ((0, 1, -1, 0), np.rot90(CORRIDOR, 3)),
        ((0, 1, 1, 0), CORRIDOR.swapaxes(0, 1)),
        ((0, -1, -1, 0), np.rot90(CORRIDOR, 2).swapaxes(0, 1)),
    ],
)
def test_display_matrix_is_applied(tmp_path: Path, matrix: tuple[int, ...], expected: Any) -> None:
    path = film(tmp_path / "film.mp4", [CORRIDOR] * 2)
    data = bytearray(path.read_bytes())
    struct.pack_into(">2i4x2i", data, data.rindex(b"tkhd") + 44, *(value << 16 for value in matrix))
    path.write_bytes(data)
    assert np.abs(read(path)[-1].pixels() - expected.astype(int)).mean() < 8


@pytest.mark.parametrize(("aspect", "width"), [(Fraction(2), 320), (Fraction(10, 11), 145), (Fraction(5), 160)])
def test_pixels_are_made_square_within_a_limit(tmp_path: Path, aspect: Fraction, width: int) -> None:
    (frame,) = read(film(tmp_path / "film.mp4", [CORRIDOR], aspect=str(aspect)))
    assert (frame.pixels().shape, frame.size()) == ((120, width, 3), (width, 120))


def test_metadata_need_not_be_utf_8(tmp_path: Path) -> None:
    path = film(tmp_path / "film.avi", [CORRIDOR] * 2)
    data = path.read_bytes()
    assert b"Lavf" in data
    path.write_bytes(data.replace(b"Lavf", "Türe".encode("latin-1")))
    assert len(read(path)) == 2
