"""Takes an immutable snapshot of a caller's image and computes its digest.

Cameras overwrite the same array or file with each new frame. The client therefore copies the image before its first
await, and then hashes, uploads and encodes the copy. A path is passed on as a path, and the file is checked again after
encoding. docs/digests.md defines the digest of each kind of image.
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

# Maps an array's dtype and its axes after height and width to the Pillow mode that produces such an array.
_MODES = {
    ("u1", (3,)): "RGB",
    ("u1", (4,)): "RGBA",
    ("u1", ()): "L",
    ("u2", ()): "I;16",
    ("i4", ()): "I",
    ("f4", ()): "F",
}
_PICTURES = "uint8 (H, W, 3) in RGB, uint8 (H, W) or (H, W, 4), or uint16, int32 or float32 (H, W)"
# Objects and strings have no canonical bytes, and extended-precision floats differ between processors.
_NUMBERS = frozenset(["b1", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8", "c8", "c16"])

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Held:
    """An image and its digest, isolated from later changes by the caller."""

    digest: bytes
    file: PixelFile
    """The bytes that were hashed. A node can decode them if the snapshot was taken with `for_node`."""
    image: Any
    """The image in the type that the caller passed, for the user's `encode` function."""
    older: Callable[[], PixelFile | None] | None = None

    @property
    def is_pixels(self) -> bool:
        """Whether the caller passed decoded pixels instead of an image file."""
        return not isinstance(self.image, bytes | bytearray | str | os.PathLike)

    async def for_older_node(self) -> Held | None:
        """Return a snapshot for older nodes that cannot decode TIFF, or None if there is no alternative format."""
        if self.older is None or (file := await aside(self.file.nbytes, self.older)) is None:
            return None
        return Held(await aside(file.nbytes, file.digest), file, self.image)

    async def seen_by(self, encode: Callable[[Any], Awaitable[_T]]) -> _T:
        """Call `encode` on the image that was hashed, and return its result."""
        return await encode(self.image)


async def held(image: ImageLike, *, for_node: bool) -> Held:
    """Copy and hash `image`. With `for_node`, the snapshot must be in a format that a node can decode.

    Raises:
        InvalidValue: If `image` has an unsupported type or shape.
        UndecodableImage: If a Pillow image is corrupt.
        OSError: If a file cannot be read.
    """
    if isinstance(image, str | os.PathLike):
        return await to_thread(_held_file, image)
    if isinstance(image, memoryview) and (image.ndim, image.itemsize) != (1, 1):  # It holds pixels, not a file.
        array = await held(np.asarray(image), for_node=for_node)
        return Held(array.digest, array.file, memoryview(array.image))
    if isinstance(image, bytes | bytearray | memoryview):
        data = bytes(image)
        return await aside(len(data), _held_bytes, data, image if isinstance(image, bytes) else type(image)(data))
    if isinstance(image, np.ndarray):
        mode = _mode(image, for_node)
        return await aside(image.nbytes, _held_array, image.copy(), mode)
    pillow = sys.modules.get("PIL.Image")  # A caller that has a Pillow image has already imported Pillow.
    if pillow is not None and isinstance(image, pillow.Image):
        return await _held_picture(image, for_node)
    if hasattr(image, "read") and isinstance(data := await _whole(image), bytes):
        return await held(data, for_node=for_node)
    raise InvalidValue(
        f"image of type {type(image).__name__}: expected bytes, a path, an open file, a Pillow image or a numpy "
        "array of pixels"
    )


async def _whole(file: Any) -> Any:
    """Read a whole file object, rewinding it first as Pillow does. An async `read`, as on web uploads, is awaited."""
    if hasattr(file, "seekable") and file.seekable():
        await to_thread(file.seek, 0)
    data = await to_thread(file.read)
    return await data if isawaitable(data) else data


def _held_bytes(data: bytes, image: object) -> Held:
    """Return a snapshot of the file contents `data`. `image` is what the user's encoder will receive."""
    return Held(sha256(data).digest(), PixelFile(lambda: (data,), len(data)), image)


# -- arrays ---------------------------------------------------------------------------------------------------


def _mode(array: NDArray[Any], for_node: bool) -> str | None:
    """Return the Pillow mode that matches `array`, or None if it must be hashed as a generic array.

    Raises:
        InvalidValue: If the array is empty, masked or not numeric, or if `for_node` is set and no mode matches.
    """
    label = f"array of {array.dtype} {array.shape}"
    kind = array.dtype.str[1:]
    if kind not in _NUMBERS or array.size == 0 or array.ndim == 0:
        raise InvalidValue(f"{label}: expected pixels, as {_PICTURES}")
    if isinstance(array, np.ma.MaskedArray) and np.ma.is_masked(array):
        raise InvalidValue(f"{label} has masked values; fill them first, for example with array.filled(0)")
    mode = _MODES.get((kind, array.shape[2:])) if array.ndim >= 2 else None
    if for_node and mode is None:
        raise InvalidValue(f"{label}: expected {_PICTURES}; other arrays need your own encode=")
    return mode if for_node or max(array.shape[:2]) <= SIDE_MAX else None


def _held_array(array: NDArray[Any], mode: str | None) -> Held:
    """Hash an array that has already been copied, and return its snapshot."""
    file = _array_file(np.asarray(array), mode)
    return Held(file.digest(), file, array)


def digest_of_pixels(pixels: NDArray[np.uint8]) -> bytes:
    """Return the digest that `take_snapshot` computes for RGB pixels of shape (height, width, 3)."""
    return _array_file(pixels, "RGB").digest()


def _array_file(array: NDArray[Any], mode: str | None) -> PixelFile:
    """Serialize `array` lazily: as BMP for RGB, as TIFF for other Pillow modes, or as npy if `mode` is None."""
    if mode is None:
        return PixelFile(lambda: npy_parts(array), array.nbytes)
    height, width = array.shape[:2]
    if mode == "RGB":
        return PixelFile(lambda: bmp_parts(width, height, lambda a, b: bmp_rows(array[a:b])), array.nbytes)
    little = array.dtype.newbyteorder("<")

    def rows(start: int, end: int) -> bytes:
        return array[start:end].astype(little, copy=False).tobytes()

    return PixelFile(lambda: tiff_parts(width, height, TIFF_FORMS[mode], rows), array.nbytes)


# -- Pillow images --------------------------------------------------------------------------------------------


async def _held_picture(picture: PILImage, for_node: bool) -> Held:
    """Copy and hash a Pillow image, in a worker thread if it is large."""
    from . import pillow  # Pillow is an optional dependency.

    nbytes = 4 * picture.width * picture.height
    # Decoding a lazily opened image takes 200 ms at 12 megapixels, so only small ones are decoded on the event loop.
    copy = await aside(nbytes if pillow.is_undecoded(picture) else 0, pillow.copied, picture)

    def hash_copy() -> Held:
        file = pillow.sent(copy) if for_node else pillow.seen(copy)
        return Held(file.digest(), file, copy.picture, partial(pillow.sent_to_older, copy))

    return await aside(nbytes, hash_copy)


# -- files ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _HeldFile(Held):
    """The contents of a file at the time it was read."""

    written: tuple[int, ...] = ()
    """The stat fields that change when the file is written. It is empty for a pipe, which cannot be read twice."""

    async def seen_by(self, encode: Callable[[Any], Awaitable[_T]]) -> _T:
        """Call `encode` on the path and return its result.

        If the file changed in the meantime or is a pipe, encode a temporary copy of the snapshot with the same name.
        """
        if self.written:
            try:
                result = await encode(self.image)
            except Exception:
                if await to_thread(self._is_unchanged):
                    raise
            else:
                if await to_thread(self._is_unchanged):
                    return result
        folder = await to_thread(TemporaryDirectory, prefix="edgecache-")
        try:
            return await encode(await to_thread(self._copy, Path(folder.name)))
        finally:
            await to_thread(folder.cleanup)

    def _is_unchanged(self) -> bool:
        """Return whether the file still has the same contents and stat signature."""
        try:
            data, signature = _read(self.image)
        except OSError:
            return False
        return signature == self.written and data == self.file.whole()

    def _copy(self, folder: Path) -> object:
        """Write the snapshot into `folder` under its original name, and return the path in the caller's path type."""
        copy = folder / PurePath(self.image).name
        copy.write_bytes(self.file.whole())
        return type(self.image)(copy) if isinstance(self.image, str | PurePath) else copy


def _held_file(path: str | os.PathLike[str]) -> Held:
    """Read and hash the file at `path`."""
    try:
        data, signature = _read(path)
    except ValueError as error:  # The path contains a NUL character.
        raise InvalidValue(f"path {os.fspath(path)!a:.80}: {error}") from None
    return _HeldFile(sha256(data).digest(), PixelFile(lambda: (data,), len(data)), path, written=signature)


def _read(path: str | os.PathLike[str]) -> tuple[bytes, tuple[int, ...]]:
    """Return a file's contents and its stat signature (identity, size and timestamps; empty for a special file)."""
    with open(path, "rb") as file:
        info = os.fstat(file.fileno())
        is_file = stat.S_ISREG(info.st_mode)
        signature = (info.st_dev, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns) if is_file else ()
        return file.read(), signature
