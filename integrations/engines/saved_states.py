"""Keeps a language model's states after the photographs of a catalog on this device's disk.

A state is as revealing as the image's tokens, and no node can delete it. Its name and its encryption key therefore
derive from those tokens, so that it can be neither found nor read once `edgecache rm` has erased them.

Encryption also detects a file that a power cut or a concurrent writer has torn. Writes thus need no lock, rename or
sync, for which a visitor would have to wait.

If a state cannot be read or written, the kiosk repeats the prefill.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray

from ...encoder.native.packed_cache import evict_oldest, record_load
from ..plain_functions import sealing

# SmolVLM-256M's state after 13 tiles takes 20 MB, so about a hundred fit.
BYTES_MAX: Final = 2 * 1024**3
# The node needs the disk too, so each byte of the states leaves this many bytes free.
FREE_BYTES_PER_BYTE: Final = 10
_NONCE_BYTES: Final = 12
_TAG_BYTES: Final = 16
# A chunk stays in the CPU's cache. Whole copies of a state in fresh pages would cost more than their decryption.
_CHUNK_BYTES: Final = 256 * 1024


class SavedStates:
    """A directory of states that the programs of one user share. The least recently used ones make room."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        with suppress(OSError):  # The disk may have filled up since the last save.
            self._make_room(0)

    def load(self, context: bytes, secret: bytes) -> NDArray[np.uint8] | None:
        """Return the state that `save` stored for these arguments, or None if it is missing or unreadable."""
        path, key = self._locate(context, secret)
        try:
            with path.open("rb") as file:
                state = _read_encrypted(file, key)
        except (OSError, ValueError, InvalidTag):
            return None
        record_load(path)
        return state

    def save(self, context: bytes, secret: bytes, state: NDArray[np.uint8]) -> str | None:
        """Store a state, and return None or else the reason why it could not be stored.

        `secret` is a digest of the image's tokens, and `context` is one of everything else that the state depends on.
        """
        path, key = self._locate(context, secret)
        try:
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            if not self._make_room(_NONCE_BYTES + len(state) + _TAG_BYTES):
                return f"{self._directory} may use only a tenth of the disk's free space, which is too little"
            with open(path, "wb", opener=partial(os.open, mode=0o600)) as file:
                _write_encrypted(file, key, state)
        except OSError as error:
            with suppress(OSError):
                path.unlink()
            return f"{self._directory} cannot be written: {error.strerror}"
        return None

    def _locate(self, context: bytes, secret: bytes) -> tuple[Path, bytes]:
        name, key = sealing.derive(context, [secret])
        return self._directory / name.hex(), key

    def _make_room(self, size_bytes: int) -> bool:
        """Evict the states beyond the budget, and return whether a further `size_bytes` fit in it."""
        paths = list(self._directory.iterdir())
        available_bytes = shutil.disk_usage(self._directory).free
        for path in paths:
            with suppress(FileNotFoundError):  # Another program has evicted it.
                available_bytes += path.stat().st_size
        budget_bytes = min(BYTES_MAX, available_bytes // (FREE_BYTES_PER_BYTE + 1))
        fits = size_bytes <= budget_bytes
        evict_oldest(paths, budget_bytes - size_bytes if fits else budget_bytes)
        return fits


def _write_encrypted(file: BinaryIO, key: bytes, data: NDArray[np.uint8]) -> None:
    nonce = os.urandom(_NONCE_BYTES)
    encryptor = Cipher(algorithms.AES(key), modes.GCM(nonce)).encryptor()
    file.write(nonce)
    for start in range(0, len(data), _CHUNK_BYTES):
        file.write(encryptor.update(data[start : start + _CHUNK_BYTES].data))
    encryptor.finalize()
    file.write(encryptor.tag)


def _read_encrypted(file: BinaryIO, key: bytes) -> NDArray[np.uint8]:
    """Reverse `_write_encrypted`. Raises `InvalidTag` or `ValueError` if the file is damaged or has another key."""
    size_bytes = os.fstat(file.fileno()).st_size - _NONCE_BYTES - _TAG_BYTES
    data = np.empty(size_bytes + _TAG_BYTES, np.uint8)  # `update_into` may demand room for one more block.
    decryptor = Cipher(algorithms.AES(key), modes.GCM(file.read(_NONCE_BYTES))).decryptor()
    for start in range(0, size_bytes, _CHUNK_BYTES):
        decryptor.update_into(file.read(min(_CHUNK_BYTES, size_bytes - start)), data[start:].data)
    decryptor.finalize_with_tag(file.read(_TAG_BYTES))
    return data[:size_bytes]
