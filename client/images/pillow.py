"""Turns Pillow's pictures into files: for a node's encoder, and for the keys of what an `encode=` function makes.

A picture is more than its pixels: it may have a palette, a transparent colour, and the orientation of its camera.
Orientation is the hard one. Pillow's operations keep EXIF's value whether they turn the picture or not, so it is
reliable only for a picture that is unchanged since Pillow opened its file.
"""

from __future__ import annotations

import io
from dataclasses import dataclass

import numpy as np
from PIL import Image, ImageFile, ImageMode

from ...common.exif import AUTO_ORIENTED_FORMATS, ORIENTATION_TAG, TRANSPOSE_BY_ORIENTATION, read_orientation
from ...protocol.errors import UndecodableImage
from .pixel_files import TIFF_FORMS, PixelFile, TiffForm, bmp_parts, bmp_row_bytes, tiff_parts

_EXIF_IFD, _EXIF_WIDTH, _EXIF_HEIGHT = 0x8769, 0xA002, 0xA003
_QUARTER_TURNS = (5, 6, 7, 8)

# The mode to send instead of one that none of our files holds; for others "RGB".
_SENT_AS = {"La": "LA", "RGBa": "RGBA", "PA": "RGBA"}
_DEEP = ("I", "F")  # all modes with more than 8 bits a value begin with these


@dataclass(frozen=True, slots=True)
class Copied:
    """A picture that no other code can change, and what its EXIF says."""

    picture: Image.Image
    orientation: int
    is_turned: bool
    """Whether its pixels still have to be turned upright."""


def is_undecoded(picture: Image.Image) -> bool:
    """Whether Pillow has not read its pixels from the file yet."""
    return getattr(picture, "fp", None) is not None


def copied(picture: Image.Image) -> Copied:
    """A copy of `picture` as it is now, of an animation the frame that it is at. UndecodableImage for a broken one."""
    try:
        picture.load()
        copy = picture.copy()
    except Exception as error:  # each of Pillow's decoders has its own
        is_closed = getattr(picture, "tile", None) and not is_undecoded(picture)
        reason = "its file was closed before it was decoded" if is_closed else error
        raise UndecodableImage(f"the picture cannot be read: {reason}") from error
    orientation = _orientation(picture, copy)
    is_file = isinstance(picture, ImageFile.ImageFile)
    is_turned = orientation != 1 and (is_file or _is_as_its_camera_saw_it(copy, orientation))
    if is_file:  # not the class, which could show other frames, but the attributes that programs read
        copy.format, copy.filename = picture.format, picture.filename  # type: ignore[attr-defined]
    elif type(picture) is not type(copy):  # a class of the user's own
        attributes = vars(picture) | vars(copy)
        copy = object.__new__(type(picture))
        vars(copy).update(attributes)
    return Copied(copy, orientation, is_turned)


def _orientation(picture: Image.Image, copy: Image.Image) -> int:
    """EXIF's orientation of both; 1, which is upright, if it cannot be read, as nodes treat files."""
    try:
        written = copy.getexif().get(ORIENTATION_TAG)  # the copy first: after an error, a second read gives only half
        value = picture.getexif().get(ORIENTATION_TAG)
        if value != written:  # changed in memory, where `copy` does not look
            copy.getexif()[ORIENTATION_TAG] = 1 if value is None else value
    except Exception:  # a camera's broken metadata does not make its picture worse
        written = value = None
    if (
        written is value is None
        and isinstance(picture, ImageFile.ImageFile)
        and picture.format not in AUTO_ORIENTED_FORMATS
    ):
        value = read_orientation(picture.info.get("exif"))
    return next((known for known in TRANSPOSE_BY_ORIENTATION if known == value), 1)


def _is_as_its_camera_saw_it(picture: Image.Image, orientation: int) -> bool:
    """Whether EXIF's own width and height show that `picture` still lacks its quarter turn."""
    try:
        exif = picture.getexif().get_ifd(_EXIF_IFD)
        width, height = exif.get(_EXIF_WIDTH), exif.get(_EXIF_HEIGHT)
        return orientation in _QUARTER_TURNS and width != height and picture.size == (width, height)
    except Exception:
        return False


# -- for a node's encoder -------------------------------------------------------------------------------------


def sent(copied: Copied) -> PixelFile:
    """The picture as a file that nodes read: upright, and with its transparency in its pixels."""
    return _file(_upright(copied))


def sent_to_older(copied: Copied) -> PixelFile | None:
    """Like `sent`, for nodes that read no TIFF: a BMP with alpha over white, as nodes show it, or a PNG of 16 bits.

    None if `sent` is a BMP already, and for values that neither format holds.
    """
    picture = _upright(copied)
    if picture.mode.startswith("I;16"):
        png = io.BytesIO()
        pixels = Image.fromarray(np.asarray(picture).astype("<u2"))  # drops metadata, which Pillow would write
        pixels.save(png, "PNG", compress_level=0)  # compressors differ, and so would digests
        return PixelFile(lambda: (png.getvalue(),), png.tell())
    if picture.mode == "RGB" or picture.mode.startswith(_DEEP):
        return None
    seen = picture.convert("RGBA")
    page = Image.new("RGB", seen.size, (255, 255, 255))
    page.paste(seen, mask=seen)
    return _file(page)


def _upright(copied: Copied) -> Image.Image:
    picture = copied.picture
    try:
        if copied.is_turned:
            picture = picture.transpose(TRANSPOSE_BY_ORIENTATION[copied.orientation])
        if _palette(picture) == "RGBA" or (picture.mode in ("1", "L", "RGB", "P") and "transparency" in picture.info):
            return picture.convert("RGBA")
        if _form_name(picture) not in TIFF_FORMS or _palette(picture) not in (None, "RGB"):
            return picture.convert(_SENT_AS.get(picture.mode, "RGB"))
        return picture
    except Exception as error:  # metadata may be anything
        raise UndecodableImage(f"the picture of mode {picture.mode} cannot be read: {error}") from error


# -- for the key of what an `encode=` function sees -----------------------------------------------------------


def seen(copied: Copied) -> PixelFile:
    """A file that holds all of a picture as it is; equal to `sent` if that leaves nothing out."""
    picture, beside = copied.picture, []
    if _form_name(picture) not in TIFF_FORMS:
        beside.append(f"mode {picture.mode}")
    if (palette := _palette(picture)) is not None and (picture.mode, palette) != ("P", "RGB"):
        beside.append(f"palette {palette} {bytes(picture.getpalette(None) or ()).hex()}")
    if (transparency := picture.info.get("transparency")) is not None:
        beside.append(f"transparency {transparency.hex() if isinstance(transparency, bytes) else transparency}")
    return _file(picture, copied.orientation, "; ".join(beside))


def _file(picture: Image.Image, orientation: int = 1, beside: str = "") -> PixelFile:
    width, height = picture.size
    form = TIFF_FORMS.get(_form_name(picture)) or TiffForm(2, (8,) * len(picture.getbands()))
    nbytes = width * height * sum(form.bits) // 8
    if picture.mode == "RGB" and orientation == 1 and not beside:
        row_bytes = bmp_row_bytes(width)

        def bmp_rows(start: int, end: int) -> bytes:
            return picture.crop((0, start, width, end)).tobytes("raw", "BGR", row_bytes, -1)

        return PixelFile(lambda: bmp_parts(width, height, bmp_rows), nbytes)

    colours = bytes(picture.getpalette() or ()) if picture.mode == "P" and _palette(picture) == "RGB" else b""
    values = np.dtype(ImageMode.getmode(picture.mode).typestr)
    is_little = values == values.newbyteorder("<")

    def rows(start: int, end: int) -> bytes:
        data = picture.crop((0, start, width, end)).tobytes()
        return data if is_little else np.frombuffer(data, values).byteswap().tobytes()

    return PixelFile(
        lambda: tiff_parts(width, height, form, rows, orientation=orientation, palette=colours, beside=beside), nbytes
    )


def _form_name(picture: Image.Image) -> str:
    """Its mode, whatever the order of bytes in memory."""
    return "I;16" if picture.mode.startswith("I;16") else picture.mode


def _palette(picture: Image.Image) -> str | None:
    """The bands of its palette's colours; None without a palette."""
    return picture.palette.mode if picture.mode in ("P", "PA") and picture.palette is not None else None
