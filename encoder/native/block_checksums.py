"""Verifies the parts of a checkpoint that are read, so that a start need not hash all of it.

A list has the XXH3 of each block of a file whose SHA-256 was correct. It is named after that SHA-256, so it does not
depend on the file's path or timestamps. A restart reads little more than the pooling head, because the towers come
from packed files, and a query needs only the embeddings of its own words.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path

from xxhash import xxh3_64_digest

from ...common.atomic_write import ORDINARY_MODE, replacing
from ...protocol.errors import EncoderUnavailable

BLOCK_BYTES = 64 * 1024
_CHECKSUM_BYTES = 8

_checksums: dict[Path, _Checksums] = {}


class DamagedWeights(EncoderUnavailable):
    """A block differs from its checksum. The list has been deleted, so the next load verifies the whole file."""


class _Checksums:
    def __init__(self, saved_at: Path, checksums: bytes) -> None:
        self._saved_at = saved_at
        self._checksums = checksums

    def read(self, path: Path, offset: int, nbytes: int) -> bytearray:
        first, end = offset // BLOCK_BYTES, _count_blocks(offset + nbytes)
        data = bytearray()
        with path.open("rb", buffering=0) as file:
            file.seek(first * BLOCK_BYTES)
            for start in range(first * _CHECKSUM_BYTES, end * _CHECKSUM_BYTES, _CHECKSUM_BYTES):
                block = file.read(BLOCK_BYTES)
                if xxh3_64_digest(block) != self._checksums[start : start + _CHECKSUM_BYTES]:
                    with suppress(OSError):
                        self._saved_at.unlink()
                    raise DamagedWeights(f"{path} is damaged near byte {file.tell():,}")
                data += block
        del data[: offset % BLOCK_BYTES]
        del data[nbytes:]
        return data


def verify_on_read(path: Path, size_bytes: int, sha256: str, cache_directory: Path, *, rehash: bool = False) -> bool:
    """Make `read_verified` verify `path` from now on. Return False if the file is missing or known to be damaged.

    The file is hashed only with `rehash`, or if `cache_directory` has no list for it.
    """
    saved_at = cache_directory / f"{sha256}.blocks"
    try:
        if path.stat().st_size != size_bytes:
            return False
        checksums = None if rehash else _load(saved_at, _count_blocks(size_bytes) * _CHECKSUM_BYTES)
        if checksums is None:
            if (checksums := _compute(path, sha256)) is None:
                return False
            _save(saved_at, checksums)
    except OSError:
        return False
    _checksums[path.resolve()] = _Checksums(saved_at, checksums)
    return True


def read_verified(path: Path, offset: int, nbytes: int) -> bytearray | None:
    """Return a verified range of a file, or None without `verify_on_read`. Raises `DamagedWeights` or `OSError`."""
    checksums = _checksums.get(path.resolve()) if _checksums else None
    return None if checksums is None else checksums.read(path, offset, nbytes)


def _compute(path: Path, sha256: str) -> bytes | None:
    """Return the checksums of the blocks if those very bytes have the expected SHA-256."""
    digest, checksums = hashlib.sha256(), bytearray()
    with path.open("rb") as file:
        while block := file.read(BLOCK_BYTES):
            digest.update(block)
            checksums += xxh3_64_digest(block)
    return bytes(checksums) if digest.hexdigest() == sha256 else None


def _load(saved_at: Path, nbytes: int) -> bytes | None:
    """Return a saved list. Damage to it looks like damage to the weights, and is repaired in the same way."""
    with suppress(OSError):
        if saved_at.stat().st_size == nbytes:
            return saved_at.read_bytes()
    return None


def _save(saved_at: Path, checksums: bytes) -> None:
    with suppress(OSError):  # The next start then hashes the file again.
        saved_at.parent.mkdir(parents=True, exist_ok=True)
        with replacing(saved_at, ORDINARY_MODE) as file:
            file.write(checksums)


def _count_blocks(nbytes: int) -> int:
    return -(-nbytes // BLOCK_BYTES)
