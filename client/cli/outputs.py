"""Writes npy and safetensors files for `edgecache`, each whole or not at all."""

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

from ...protocol.errors import InvalidValue
from ...protocol.keys import format_digest
from ...protocol.tensor_files import Tensor, npy_head, safetensors_head
from ..images.files import STANDARD_INPUT, Unreadable

if TYPE_CHECKING:
    from ...protocol.features import Features

STANDARD_OUTPUT = "-"

# Errors about one name, or one file that exists already. Any other would hit the next file too.
_ERRORS_OF_ONE = frozenset(
    {errno.ENAMETOOLONG, errno.EINVAL, errno.EILSEQ, errno.EISDIR, errno.ELOOP, errno.EACCES, errno.EPERM}
)

# `"sha256:…":{"dtype":"F32","shape":[65536,65536],"data_offsets":[…,…]},` has 163 in a file of a petabyte.
_ENTRY_BYTES_MAX = 192
# Output for a pipe waits in memory up to this size, and then on disk.
_SPOOL_BYTES = 64 << 20


class FeatureFiles:
    """A folder of npy files, each named after its picture: `photo.npy`.

    If another picture of this run has that name, 16 digits of the digest are added: of a million pictures with one
    name, two would collide in one of 37 million runs.
    """

    def __init__(self, directory: str) -> None:
        """Makes the folder; OSError when nothing can be written there."""
        self._directory = Path(directory)
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            with tempfile.NamedTemporaryFile(dir=directory, prefix="edgecache-") as file:
                # On memory cards and Windows' disks, A.npy and a.npy are one file.
                self._ignores_case = (self._directory / Path(file.name).name.swapcase()).exists()
        except OSError as error:
            raise OSError(error.errno, error.strerror, directory) from None
        self._digests: dict[str, bytes] = {}

    def write(self, picture: str, features: Features) -> tuple[Path, bool]:
        """Write the features of `picture`; the file, and whether it has the usual name.

        Unreadable when no file can have its name; OSError when the disk takes no file at all.
        """
        stem = "stdin" if picture == STANDARD_INPUT else Path(picture).stem
        digest = features.key.digest
        is_usual = self._digests.setdefault(stem.casefold() if self._ignores_case else stem, digest) == digest
        path = self._directory / (f"{stem}.npy" if is_usual else f"{stem}-{digest.hex()[:16]}.npy")
        try:
            write_npy(str(path), features)
        except OSError as error:
            if error.errno not in _ERRORS_OF_ONE:
                raise
            raise Unreadable(picture, f"{path}: {error.strerror}") from None
        return path, is_usual


class FeatureFile:
    """One file, which a user named: `out.npy` or `out.safetensors`."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._picture: str | None = None

    @staticmethod
    def is_meant(output: str) -> bool:
        """Whether `output` names a file and not a folder."""
        return output.endswith((".npy", ".safetensors")) and not os.path.isdir(output)

    def write(self, picture: str, features: Features) -> tuple[Path, bool]:
        """Write the features of `picture`; InvalidValue if the file has those of another one."""
        if self._picture not in (None, picture):
            raise InvalidValue(f"{self._path} has the features of {self._picture}: for several images name a folder")
        if self._path.endswith(".npy"):
            write_npy(self._path, features)
        else:
            write_safetensors(self._path, format_digest(features.key.digest), features)
        self._picture = picture
        return Path(self._path), True


def write_npy(output: str, features: Features) -> None:
    """Write one picture's features to a file or, for `-`, to standard output."""
    with _written(output) as file:
        file.write(npy_head(features.array.shape))
        file.write(_values(features))


def write_safetensors(output: str, name: str, features: Features) -> None:
    """Write one picture's features to a file or, for `-`, to standard output, with their note."""
    note = {it: value for it, value in features.entries.items() if it != name}
    arrays = {it: value for it, value in note.items() if not isinstance(value, str)}
    tensors = {name: Tensor("F32", features.array.shape, features.array.nbytes)}
    tensors |= {it: Tensor(value.type, value.shape, len(value.data)) for it, value in arrays.items()}
    with _written(output) as file:
        file.write(safetensors_head(tensors, {it: value for it, value in note.items() if isinstance(value, str)}))
        file.write(_values(features))
        for value in arrays.values():
            file.write(value.data)


@contextmanager
def safetensors_file(output: str, names_max: int) -> Iterator[Callable[[str, Features], None]]:
    """A function that adds features to one safetensors file, under up to `names_max` names; none stays in memory.

    The format has all names first, so the file begins with room for them; the format allows blanks there.
    """
    room = 16 + names_max * _ENTRY_BYTES_MAX
    tensors: dict[str, Tensor] = {}
    with _written(output) as file, tempfile.SpooledTemporaryFile(_SPOOL_BYTES) as spool:
        is_pipe = output == STANDARD_OUTPUT or not file.seekable()
        values: IO[bytes] = spool if is_pipe else file
        values.seek(room)

        def add(name: str, features: Features) -> None:
            tensors[name] = Tensor("F32", features.array.shape, features.array.nbytes)
            values.write(_values(features))

        yield add
        names = safetensors_head(tensors, {})[8:]
        values.seek(0)
        values.write(struct.pack("<Q", room - 8) + names.ljust(room - 8))
        if is_pipe:
            spool.seek(0)
            shutil.copyfileobj(spool, file)


@contextmanager
def _written(output: str) -> Iterator[IO[bytes]]:
    """`output`, open for writing. Removes a file that was not finished, since a reader could take it for whole."""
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


def _values(features: Features) -> bytes:
    return features.array.astype("<f4", copy=False).tobytes()
