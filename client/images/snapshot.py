"""Takes an image of any kind that users give, and holds it unchanged, with its digest.

Cameras write the next frame over the last one, into the same array or file. So the client copies the image before it
awaits anything, and hashes, sends and encodes the copy. A path stays a path: its file is checked again after the
encode. docs/digests.md says what a digest covers for each kind of image.
"""

from __future__ import annotations

import os
import stat
import sys
from asyncio import to_thread
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from inspect import isawaitable
from pathlib import Path, PurePath
from tempfile import TemporaryDirectory
from typing import IO, TYPE_CHECKING, Any, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from ...common.tasks import aside
from ...protocol.errors import InvalidValue
from .pixel_files import SIDE_MAX, TIFF_FORMS, PixelFile, bmp_parts, bmp_rows, npy_parts, tiff_parts

if TYPE_CHECKING:
    from PIL.Image import Image as PILImage

    ImageLike: TypeAlias = bytes | bytearray | memoryview | str | os.PathLike[str] | IO[bytes] | NDArray[Any] | PILImage
else:
    ImageLike: TypeAlias = Any

# Arrays that are pictures, by the type of their values and the axes behind height and width: what numpy makes of a
# Pillow picture of that mode.
_MODES = {
    ("u1", (3,)): "RGB",
    ("u1", (4,)): "RGBA",
    ("u1", ()): "L",
    ("u2", ()): "I;16",
    ("i4", ()): "I",
    ("f4", ()): "F",
}
_PICTURES = "uint8 (H, W, 3) in RGB, uint8 (H, W) or (H, W, 4), or uint16, int32 or float32 (H, W)"
# Objects and text have no bytes of their own, and longer floats have others on each kind of processor.
_NUMBERS = frozenset(["b1", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8", "c8", "c16"])

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Held:
    """An image that no other code can change."""

    digest: bytes
    file: PixelFile
    """The bytes that the digest is of. A node can decode them, if the image is held for one."""
    image: Any
    """The image as the user gave it, for the user's own function."""
    older: Callable[[], PixelFile | None] | None = None

    @property
    def is_pixels(self) -> bool:
        """Whether the user gave pixels, and not a file."""
        return not isinstance(self.image, bytes | bytearray | str | os.PathLike)

    async def for_older_node(self) -> Held | None:
        """This image for a node that reads no TIFF; None if that is no other file, or there is none."""
        if self.older is None or (file := await aside(self.file.nbytes, self.older)) is None:
            return None
        return Held(await aside(file.nbytes, file.digest), file, self.image)

    async def seen_by(self, encode: Callable[[Any], Awaitable[_T]]) -> _T:
        """What `encode` makes of the image that was hashed."""
        return await encode(self.image)


async def held(image: ImageLike, *, for_node: bool) -> Held:
    """`image` as it is now, for a node's encoder or for a function of the user's.

    InvalidValue for what is no image, or none that a node reads; UndecodableImage for a broken picture; OSError when a
    file cannot be read.
    """
    if isinstance(image, str | os.PathLike):
        return await to_thread(_held_file, image)
    if isinstance(image, memoryview) and (image.ndim, image.itemsize) != (1, 1):  # pixels, and not a file's bytes
        array = await held(np.asarray(image), for_node=for_node)
        return Held(array.digest, array.file, memoryview(array.image))
    if isinstance(image, bytes | bytearray | memoryview):
        data = bytes(image)
        return await aside(len(data), _held_bytes, data, image if isinstance(image, bytes) else type(image)(data))
    if isinstance(image, np.ndarray):
        mode = _mode(image, for_node)
        return await aside(image.nbytes, _held_array, image.copy(), mode)
    pillow = sys.modules.get("PIL.Image")  # a caller with a Pillow picture has imported it
    if pillow is not None and isinstance(image, pillow.Image):
        return await _held_picture(image, for_node)
    if hasattr(image, "read") and isinstance(data := await _whole(image), bytes):
        return await held(data, for_node=for_node)
    raise InvalidValue(
        f"image of type {type(image).__name__}: expected bytes, a path, an open file, a Pillow picture or a numpy "
        "array of pixels"
    )


async def _whole(file: Any) -> Any:
    """All that an open file has, whatever was read of it before, as Pillow has it. Uploads may have to be awaited."""
    if hasattr(file, "seekable") and file.seekable():
        await to_thread(file.seek, 0)
    data = await to_thread(file.read)
    return await data if isawaitable(data) else data


def _held_bytes(data: bytes, image: object) -> Held:
    return Held(sha256(data).digest(), PixelFile(lambda: (data,), len(data)), image)


# -- arrays ---------------------------------------------------------------------------------------------------


def _mode(array: NDArray[Any], for_node: bool) -> str | None:
    """Which of Pillow's modes `array` is a picture of, None for another array; InvalidValue for what cannot be used."""
    what = f"array of {array.dtype} {array.shape}"
    kind = array.dtype.str[1:]
    if kind not in _NUMBERS or array.size == 0 or array.ndim == 0:
        raise InvalidValue(f"{what}: expected pixels, as {_PICTURES}")
    if isinstance(array, np.ma.MaskedArray) and np.ma.is_masked(array):
        raise InvalidValue(f"{what}, some of them masked: expected all values, as array.filled(0) has them")
    mode = _MODES.get((kind, array.shape[2:])) if array.ndim >= 2 else None
    if for_node and mode is None:
        raise InvalidValue(f"{what}: expected {_PICTURES}, which nodes read; other arrays need your own encode=")
    return mode if for_node or max(array.shape[:2]) <= SIDE_MAX else None


def _held_array(array: NDArray[Any], mode: str | None) -> Held:
    file = _array_file(np.asarray(array), mode)
    return Held(file.digest(), file, array)


def digest_of_pixels(pixels: NDArray[np.uint8]) -> bytes:
    """The digest that `held` gives to a picture in RGB, (height, width, 3)."""
    return _array_file(pixels, "RGB").digest()


def _array_file(array: NDArray[Any], mode: str | None) -> PixelFile:
    if mode is None:
        return PixelFile(lambda: npy_parts(array), array.nbytes)
    height, width = array.shape[:2]
    if mode == "RGB":
        return PixelFile(lambda: bmp_parts(width, height, lambda a, b: bmp_rows(array[a:b])), array.nbytes)
    little = array.dtype.newbyteorder("<")

    def rows(start: int, end: int) -> bytes:
        return array[start:end].astype(little, copy=False).tobytes()

    return PixelFile(lambda: tiff_parts(width, height, TIFF_FORMS[mode], rows), array.nbytes)


# -- pictures -------------------------------------------------------------------------------------------------


async def _held_picture(picture: PILImage, for_node: bool) -> Held:
    from . import pillow as pictures  # only here, since Pillow is optional

    nbytes = 4 * picture.width * picture.height
    # One that is opened and not yet decoded takes 200 ms at 12 megapixels; only a small one is worth the loop's time.
    copied = await aside(nbytes if pictures.is_undecoded(picture) else 0, pictures.copied, picture)

    def hashed() -> Held:
        file = pictures.sent(copied) if for_node else pictures.seen(copied)
        return Held(file.digest(), file, copied.picture, partial(pictures.sent_to_older, copied))

    return await aside(nbytes, hashed)


# -- files ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _HeldFile(Held):
    """The bytes that a file had when it was read."""

    written: tuple[int, ...] = ()
    """Changes when a program writes to the file; empty for a pipe, which cannot be read again."""

    async def seen_by(self, encode: Callable[[Any], Awaitable[_T]]) -> _T:
        """What `encode` makes of the path; if the file has changed by then, of a copy of the same name."""
        if self.written:
            try:
                made = await encode(self.image)
            except Exception:
                if await to_thread(self._is_unchanged):
                    raise
            else:
                if await to_thread(self._is_unchanged):
                    return made
        folder = await to_thread(TemporaryDirectory, prefix="edgecache-")
        try:
            return await encode(await to_thread(self._copy, Path(folder.name)))
        finally:
            await to_thread(folder.cleanup)

    def _is_unchanged(self) -> bool:
        try:
            data, written = _read(self.image)
        except OSError:
            return False
        return written == self.written and data == self.file.whole()

    def _copy(self, folder: Path) -> object:
        copy = folder / PurePath(self.image).name
        copy.write_bytes(self.file.whole())
        return type(self.image)(copy) if isinstance(self.image, str | PurePath) else copy


def _held_file(path: str | os.PathLike[str]) -> Held:
    try:
        data, written = _read(path)
    except ValueError as error:  # a NUL in its name
        raise InvalidValue(f"path {os.fspath(path)!a:.80}: {error}") from None
    return _HeldFile(sha256(data).digest(), PixelFile(lambda: (data,), len(data)), path, written=written)


def _read(path: str | os.PathLike[str]) -> tuple[bytes, tuple[int, ...]]:
    """The bytes of a file, and which file it is, as last written when."""
    with open(path, "rb") as file:
        about = os.fstat(file.fileno())
        is_file = stat.S_ISREG(about.st_mode)
        written = (about.st_dev, about.st_ino, about.st_size, about.st_mtime_ns, about.st_ctime_ns) if is_file else ()
        return file.read(), written
