"""Tests for HEIC and AVIF decoding."""

from __future__ import annotations

import sys

import numpy as np
import pytest
from edgecache.encoder.images.decoding import decode_image
from edgecache.protocol.errors import ImageTooLarge, UndecodableImage, UnsupportedImage
from PIL import Image, features

from .helpers import CORNERS, file_of

KINDS = ["HEIF", "AVIF"]
BRANDS = (b"heic", b"heix", b"heim", b"heis", b"hevc", b"mif1", b"msf1", b"miaf", b"avif", b"avis", b"MiHB")
TRANSPOSES = {  # How the stored pixels are transposed for each EXIF orientation.
    1: None,
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_90,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_270,
}


def matches_corners(image: Image.Image) -> bool:
    difference = np.abs(np.asarray(image).astype(int) - np.asarray(CORNERS)) if image.size == CORNERS.size else 255
    return bool(np.mean(difference) < 3)


@pytest.mark.parametrize("kind", KINDS)
def test_decodes_regardless_of_brand(kind: str) -> None:
    file = file_of(kind)
    brands_end = int.from_bytes(file[:4], "big")
    assert matches_corners(decode_image(file))
    for brand in BRANDS:
        others = brand * ((brands_end - 16) // 4)
        assert matches_corners(decode_image(file[:8] + brand + file[12:])), brand
        assert matches_corners(decode_image(file[:8] + brand + file[12:16] + others + file[brands_end:])), brand


@pytest.mark.parametrize("orientation", TRANSPOSES)
@pytest.mark.parametrize("kind", KINDS)
def test_orientation_is_applied_once(kind: str, orientation: int) -> None:
    transpose = TRANSPOSES[orientation]
    assert matches_corners(
        decode_image(file_of(kind, CORNERS if transpose is None else CORNERS.transpose(transpose), orientation))
    )


@pytest.mark.parametrize("kind", KINDS)
def test_truncated_file_is_undecodable(kind: str) -> None:
    file = file_of(kind)
    for end in range(40, len(file), 97):
        with pytest.raises(UndecodableImage):
            decode_image(file[:end])


@pytest.mark.filterwarnings("ignore::UserWarning")  # Pillow warns about each malformed tag.
@pytest.mark.parametrize("kind", KINDS)
def test_corrupt_metadata_is_ignored(kind: str) -> None:
    file = file_of(kind)
    exif_offset = file.rindex(b"MM\0*")
    for offset in range(exif_offset, exif_offset + 30):
        assert matches_corners(decode_image(file[:offset] + b"\x07" + file[offset + 1 :])), offset - exif_offset


@pytest.mark.parametrize("kind", KINDS)
def test_size_is_checked_before_decoding(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgecache.encoder.images.draft.PIXELS_MAX", 128 * 96 - 1)
    with pytest.raises(ImageTooLarge, match="image of 128 × 96 = 12288 pixels, at most 12287"):
        decode_image(file_of(kind))


def test_missing_decoder_error_names_package(monkeypatch: pytest.MonkeyPatch) -> None:
    heic, avif = (file_of(kind) for kind in KINDS)
    monkeypatch.setitem(sys.modules, "pillow_heif", None)
    monkeypatch.setattr(features, "check", lambda _: False)
    for file, name in ((heic, "HEIC.* lacks pillow-heif"), (avif, "AVIF.* lacks Pillow 11.3")):
        with pytest.raises(UnsupportedImage, match=name + ".*pip install .*pillow-heif"):
            decode_image(file)


@pytest.mark.parametrize(
    ("start", "name"),
    [(b"ftypisom", "video"), (b"ftypqt  ", "video"), (b"ftypcrx ", r"a camera's raw file \(CR3\)")],
)
def test_other_iso_media_formats_are_rejected_by_name(start: bytes, name: str) -> None:
    with pytest.raises(UnsupportedImage, match=f"looks like .*{name}"):
        decode_image(b"\0\0\0\x10" + start + bytes(40))
