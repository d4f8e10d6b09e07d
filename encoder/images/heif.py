"""Opens HEIC and AVIF files, which store images in ISO base media file format boxes."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING

from PIL import features

from ...common.extras import install_command
from ...protocol.errors import UndecodableImage, UnsupportedImage
from .avif import repair_alpha
from .boxes import iter_boxes

if TYPE_CHECKING:
    from PIL.ImageFile import ImageFile

# The brands in the `ftyp` box are unreliable: some are generic and some name the wrong format. The codec in the `meta`
# box therefore selects the decoder. Brands are used only for image sequences that lack such a box.
_AVIF_BRANDS = (b"avif", b"avis")
_HEIC_BRANDS = (b"heic", b"heix", b"heim", b"heis", b"hevc", b"hevx", b"hevm", b"hevs", b"mif1", b"msf1")
_IMAGE_HANDLER, _AV1 = b"pict", b"av01"
_HANDLER_BYTES_MAX = 64


def open_heif(data: bytes) -> ImageFile | None:
    """Open a HEIC or AVIF image without loading it. Return None for any other file, including videos.

    A corrupt header may also cause any exception from the underlying decoder.

    Raises:
        UnsupportedImage: If the decoder is not installed.
        UndecodableImage: If the file is truncated.
    """
    if data[4:8] != b"ftyp":
        return None
    boxes = _parse_boxes(data)
    items = boxes.get(b"meta", b"")
    if _IMAGE_HANDLER in items[:_HANDLER_BYTES_MAX]:
        is_avif = _AV1 in items
        if b"moov" not in boxes:
            data = _set_brand(data, _AVIF_BRANDS[0] if is_avif else _HEIC_BRANDS[0])
    elif data[8:12] in _AVIF_BRANDS + _HEIC_BRANDS:
        is_avif = data[8:12] in _AVIF_BRANDS
    else:
        return None
    return _open_avif(data) if is_avif else _open_heic(data)


def _open_avif(data: bytes) -> ImageFile:
    if not features.check("avif"):
        raise UnsupportedImage(_format_missing_decoder("AVIF", "Pillow 11.3 or later with AVIF built in", data))
    from PIL.AvifImagePlugin import AvifImageFile

    return AvifImageFile(io.BytesIO(repair_alpha(data)))


def _open_heic(data: bytes) -> ImageFile:
    try:
        from pillow_heif import HeifImageFile

        image: ImageFile = HeifImageFile(io.BytesIO(data))
    except ImportError:
        raise UnsupportedImage(_format_missing_decoder("HEIC", "pillow-heif", data)) from None
    return image


def _format_missing_decoder(name: str, package: str, data: bytes) -> str:
    """Return the error message for an image in format `name` whose decoder `package` is not installed."""
    return (
        f"image of {len(data)} bytes is {name}, and this node lacks {package}: {install_command('images')} "
        "in the node's environment, or send a JPEG"
    )


def _set_brand(data: bytes, brand: bytes) -> bytes:
    """Return the file with `brand` as both its major brand and a compatible brand, rewriting `ftyp` if necessary."""
    end = int.from_bytes(data[:4], "big")
    if data[8:12] == brand and brand in data[16:end]:
        return data
    return data[:8] + brand + data[12:16] + brand * ((end - 16) // 4) + data[end:]


def _parse_boxes(data: bytes) -> dict[bytes, bytes]:
    """Return the top-level boxes by type. Only `meta` keeps its contents; the others map to empty bytes.

    Raises `UndecodableImage` for a truncated file, because libheif would silently fill the missing area with green.
    """
    found: dict[bytes, bytes] = {}
    for kind, span in iter_boxes(data, slice(0, len(data))):
        if span.stop > len(data) and kind in (b"meta", b"mdat"):
            raise UndecodableImage(f"image of {len(data)} bytes is truncated: expected at least {span.stop} bytes")
        found.setdefault(kind, data[span] if kind == b"meta" else b"")
    return found
