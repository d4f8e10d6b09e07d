"""Writes features to npy and safetensors files. A file is deleted if it cannot be completed."""

from __future__ import annotations

import errno
import os
import shutil
import struct
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING

from ...client.errors import Unreadable
from ...client.images.files import STANDARD_INPUT
from ...protocol.errors import InvalidValue
from ...protocol.keys import format_digest
from ...protocol.tensor_files import TensorInfo, npy_header, safetensors_header

if TYPE_CHECKING:
    from ...protocol.features import Features

STANDARD_OUTPUT = "-"

# These errors concern a single path. Any other error would also affect the next file.
_PATH_ERRNOS = frozenset(
    {errno.ENAMETOOLONG, errno.EINVAL, errno.EILSEQ, errno.EISDIR, errno.ELOOP, errno.EACCES, errno.EPERM}
)

# `"sha256:…":{"dtype":"F32","shape":[65536,65536],"data_offsets":[…,…]},` takes 163 bytes in a petabyte file.
_ENTRY_BYTES_MAX = 192
# Output for a pipe is buffered in memory up to this size, then on disk.
_SPOOL_BYTES = 64 << 20


class DirectoryWriter:
    """Writes one npy file per image to a directory, such as `photo.npy` for `photo.jpg`.

    If a different image in this run has the same name, 16 hex digits of the digest are appended. With a million images
    of the same name, a collision occurs once in 37 million runs.
    """

    def __init__(self, directory: str) -> None:
        """Create `directory` if necessary. Raises `OSError` if it is not writable."""
        self._directory = Path(directory)
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            with tempfile.NamedTemporaryFile(dir=directory, prefix="edgecache-") as file:
                # File names on memory cards and Windows disks are case-insensitive.
                self._ignores_case = (self._directory / Path(file.name).name.swapcase()).exists()
        except OSError as error:
            raise OSError(error.errno, error.strerror, directory) from None
        self._digests: dict[str, bytes] = {}

    def write(self, image: str, features: Features) -> tuple[Path, bool]:
        """Write the features of `image`. Return the path and whether it has the default name, without a digest.

        Raises:
            Unreadable: If this particular path cannot be written.
            OSError: If no file can be written, for example because the disk is full.
        """
        stem = "stdin" if image == STANDARD_INPUT else Path(image).stem
        digest = features.key.digest
        has_default_name = self._digests.setdefault(stem.casefold() if self._ignores_case else stem, digest) == digest
        path = self._directory / (f"{stem}.npy" if has_default_name else f"{stem}-{digest.hex()[:16]}.npy")
        try:
            write_npy(str(path), features)
        except OSError as error:
            if error.errno not in _PATH_ERRNOS:
                raise
            raise Unreadable(image, f"{path}: {error.strerror}") from None
        return path, has_default_name


class FileWriter:
    """Writes the features of a single image to a given `.npy` or `.safetensors` file."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._image: str | None = None

    @staticmethod
    def accepts(output: str) -> bool:
        """Return whether `output` names an npy or safetensors file rather than a directory."""
        return output.endswith((".npy", ".safetensors")) and not os.path.isdir(output)

    def write(self, image: str, features: Features) -> tuple[Path, bool]:
        """Write the features of `image` and return `(path, True)`, like `DirectoryWriter.write`.

        Raises `InvalidValue` if a different image has already been written.
        """
        if self._image not in (None, image):
            raise InvalidValue(f"{self._path} already has the features of {self._image}; pass a directory instead")
        if self._path.endswith(".npy"):
            write_npy(self._path, features)
        else:
            write_safetensors(self._path, format_digest(features.key.digest), features)
        self._image = image
        return Path(self._path), True


def write_npy(output: str, features: Features) -> None:
    """Write `features` in npy format to a file, or to standard output for `-`."""
    with open_output(output) as file:
        file.write(npy_header(features.array.shape))
        file.write(_to_bytes(features))


def write_safetensors(output: str, name: str, features: Features) -> None:
    """Write `features` as the tensor `name`, with their metadata, to a file, or to standard output for `-`."""
    metadata = {key: value for key, value in features.entries.items() if key != name}
    arrays = {key: value for key, value in metadata.items() if not isinstance(value, str)}
    tensors = {name: TensorInfo("F32", features.array.shape, features.array.nbytes)}
    tensors |= {key: TensorInfo(value.type, value.shape, len(value.data)) for key, value in arrays.items()}
    with open_output(output) as file:
        file.write(
            safetensors_header(tensors, {key: value for key, value in metadata.items() if isinstance(value, str)})
        )
        file.write(_to_bytes(features))
        for value in arrays.values():
            file.write(value.data)


@contextmanager
def open_safetensors(output: str, names_max: int) -> Iterator[Callable[[str, Features], None]]:
    """Yield a function that streams up to `names_max` named feature arrays into one safetensors file.

    The header precedes the data, so space is reserved for it and padded with spaces, as the format allows.
    """
    header_bytes = 16 + names_max * _ENTRY_BYTES_MAX
    tensors: dict[str, TensorInfo] = {}
    with open_output(output) as file, tempfile.SpooledTemporaryFile(_SPOOL_BYTES) as spool:
        is_pipe = output == STANDARD_OUTPUT or not file.seekable()
        values: IO[bytes] = spool if is_pipe else file
        values.seek(header_bytes)

        def add(name: str, features: Features) -> None:
            tensors[name] = TensorInfo("F32", features.array.shape, features.array.nbytes)
            values.write(_to_bytes(features))

        yield add
        header = safetensors_header(tensors, {})[8:]
        values.seek(0)
        values.write(struct.pack("<Q", header_bytes - 8) + header.ljust(header_bytes - 8))
        if is_pipe:
            spool.seek(0)
            shutil.copyfileobj(spool, file)


@contextmanager
def open_output(output: str) -> Iterator[IO[bytes]]:
    """Open a file, or standard output for `-`. On error, delete the file so that it is not mistaken for complete."""
    if output == STANDARD_OUTPUT:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    opened = open(output, "wb")  # noqa: SIM115
    try:
        with opened as file:
            yield file
    except BaseException as error:
        if os.path.isfile(output):
            with suppress(OSError):
                os.unlink(os.path.realpath(output))
        if isinstance(error, OSError) and error.filename is None:
            raise OSError(error.errno, error.strerror, output) from None
        raise


def _to_bytes(features: Features) -> bytes:
    """Return the feature array as little-endian float32 bytes."""
    return features.array.astype("<f4", copy=False).tobytes()
