"""Validates TIFF files before decoding, because the format can hold much more than viewable images."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from PIL import TiffImagePlugin

from ...protocol.errors import ImageTooLarge, UnsupportedImage

if TYPE_CHECKING:
    from PIL.Image import Image

SUBFILE, BITS, COMPRESSION, PHOTOMETRIC, CHANNELS = 254, 258, 259, 262, 277
PLANES, TILE_WIDTH, TILE_HEIGHT, SUB_IFDS, SAMPLE_FORMAT, SUBSAMPLING = 284, 322, 323, 330, 339, 530
DNG_VERSION = 50706

WHITE_IS_ZERO = 0
_YCBCR = 6
UNSIGNED = 1
_BYTE_COUNT_TAGS = frozenset({279, 325})  # StripByteCounts and TileByteCounts. Every image has one of them.
_REDUCED_RESOLUTION = 1
_SEPARATE_PLANES = 2
_SAMPLE_FORMATS = {UNSIGNED: "integer", 2: "signed integer", 3: "float", 5: "complex integer", 6: "complex"}
_RAW_MESSAGE = "a camera's raw file (DNG, NEF, ARW …): send the JPEG that the camera or a raw converter produces"

# libtiff returns samples in native byte order, but Pillow 13 swaps them again for big-endian files.
_NATIVE = {"I;16BS": "I;16NS", "I;32BS": "I;32NS", "F;32BF": "F;32NF"}


def prepare_tiff(image: TiffImagePlugin.TiffImageFile, pixels_max: int) -> TiffImagePlugin.TiffImageFile:
    """Validate an opened TIFF, correct its byte order settings in place and return it.

    Raises:
        UnsupportedImage: If Pillow would decode the file incorrectly.
        ImageTooLarge: If a tile has more than `pixels_max` pixels.
    """
    tags = image.tag_v2
    # The first page of most raw files is a thumbnail, which would be mistaken for the photograph.
    is_thumbnail = bool(tags.get(SUBFILE, 0) & _REDUCED_RESOLUTION) and bool(tags.next or SUB_IFDS in tags)
    if is_thumbnail or DNG_VERSION in tags:
        raise UnsupportedImage(_RAW_MESSAGE)
    is_uncompressed = tags.get(COMPRESSION, 1) == 1  # Pillow uses libtiff only for compressed files.
    if is_uncompressed and image.mode == "YCbCr" and tags.get(SUBSAMPLING, (1, 1)) != (1, 1):
        raise UnsupportedImage("an uncompressed TIFF with chroma subsampling is not supported: save it as RGB")
    if is_uncompressed and tags.get(PHOTOMETRIC) == _YCBCR and image.mode == "RGB":  # It would be read as RGBX.
        raise UnsupportedImage("an uncompressed YCbCr TIFF needs Pillow 13 or later: save it as RGB")
    if is_uncompressed and tags.get(PLANES) == _SEPARATE_PLANES and max(tags[BITS]) > 8:
        raise UnsupportedImage(
            "separate 16-bit planes in an uncompressed TIFF are not supported: save them interleaved"
        )
    if (tile := tags.get(TILE_WIDTH, 0) * tags.get(TILE_HEIGHT, 0)) > pixels_max:
        raise ImageTooLarge(f"a TIFF with tiles of {tile} pixels, at most {pixels_max} allowed; reduce the size")
    image.tile = [
        part._replace(args=(_NATIVE.get(part.args[0], part.args[0]), *part.args[1:]))
        if part.codec_name == "libtiff" and isinstance(part.args, tuple)
        else part
        for part in image.tile
    ]
    return image


def get_tiff_tags(image: Image) -> Mapping[int, Any]:
    """Return the tags of the image's current TIFF page, or an empty mapping for other formats."""
    return image.tag_v2 if isinstance(image, TiffImagePlugin.TiffImageFile) else {}


def explain_unsupported_tiff(data: bytes) -> str | None:
    """Return the reason that Pillow cannot read a TIFF file, or None if `data` is corrupt or not a TIFF."""
    if not data.startswith(tuple(TiffImagePlugin.PREFIXES)):
        return None
    try:
        file = io.BytesIO(data)
        tags = TiffImagePlugin.ImageFileDirectory_v2(file.read(16 if 43 in data[2:4] else 8))
        file.seek(tags.next)
        tags.load(file)
        bits, channels = max(tags.get(BITS, (1,))), tags.get(CHANNELS, 1)
        kind = _SAMPLE_FORMATS.get(tags.get(SAMPLE_FORMAT, (UNSIGNED,))[0], "unknown")
    except Exception:  # The tag directory is corrupt.
        return None
    if not _BYTE_COUNT_TAGS & tags.keys():  # The tag directory is truncated.
        return None
    if DNG_VERSION in tags:
        return _RAW_MESSAGE
    what = f"{channels} channels of {bits} bits ({kind}), compression {tags.get(COMPRESSION, 1)}"
    return f"a TIFF with {what} is not supported: save it as RGB or grayscale with 8 or 16 bits per channel"
