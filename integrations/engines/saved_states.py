"""Keeps a language model's states after the photographs of a catalog on this device's disk.

Encryption detects a file that a power cut or a concurrent writer has torn (`sealed_states.py`). Writes thus need no
lock, rename or sync, for which a visitor would have to wait.

If a state cannot be read or written, the kiosk repeats the prefill.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from ...encoder.native.packed_cache import evict_oldest, record_load
from .sealed_states import OVERHEAD_BYTES, State, StateKey, seal, unseal

# SmolVLM-256M's state after 13 tiles takes 20 MB, so about a hundred fit.
BYTES_MAX: Final = 2 * 1024**3
# The node needs the disk too, so each byte of the states leaves this many bytes free.
FREE_BYTES_PER_BYTE: Final = 10


class SavedStates:
    """A directory of states that the programs of one user share. The least recently used ones make room."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        with suppress(OSError):  # The disk may have filled up since the last save.
            self._make_room(0)

    def load(self, key: StateKey) -> State | None:
        """Return the state that `save` stored under `key`, or None if it is missing or unreadable."""
        path = self._directory / key.name.hex()
        try:
            state = unseal(key, np.fromfile(path, np.uint8))
        except OSError:
            return None
        if state is not None:
            record_load(path)
        return state

    def save(self, key: StateKey, state: State) -> str | None:
        """Store a state, and return None or else the reason why it could not be stored."""
        path = self._directory / key.name.hex()
        try:
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            if not self._make_room(len(state) + OVERHEAD_BYTES):
                return f"{self._directory} may use only a tenth of the disk's free space, which is too little"
            with open(path, "wb", opener=partial(os.open, mode=0o600)) as file:
                file.writelines(seal(key, state))
        except OSError as error:
            with suppress(OSError):
                path.unlink()
            return f"{self._directory} cannot be written: {error.strerror}"
        return None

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
