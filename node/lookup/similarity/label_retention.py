"""Keeps labels from being evicted before their features.

Only searches read a label record, so every eviction policy would otherwise take it for a cold entry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ....protocol.keys import DIGEST_BYTES
from ....protocol.links import labeled_encoder

if TYPE_CHECKING:
    from collections.abc import Callable

    from ....protocol.keys import EncoderIdentity

# Each eviction pays for a few reprieves, so a memory tier that is full of needed labels still makes progress.
REPRIEVES_PER_EVICTION, REPRIEVES_MAX = 4, 1024


class LabelRetention:
    """Decides whether an eviction victim gets a second chance."""

    def __init__(
        self,
        find_encoder: Callable[[bytes], EncoderIdentity | None],
        is_stored: Callable[[bytes], bool],
        knows_encoders: Callable[[], bool],
    ) -> None:
        """`find_encoder` looks up an encoder digest, and `is_stored` tests whether any member holds a packed key.

        Until a starting node `knows_encoders`, an entry of any unknown one may be a label.
        """
        self._knows_encoders = knows_encoders
        self._find_encoder = find_encoder
        self._is_stored = is_stored
        self._reprieves = REPRIEVES_MAX

    def is_needed(self, key: bytes) -> bool:
        """Return whether `key` is a label record whose features some member holds."""
        encoder = self._find_encoder(key[DIGEST_BYTES:])
        if encoder is None:
            return not self._knows_encoders()
        labeled = labeled_encoder(encoder)
        return labeled is not None and self._is_stored(key[:DIGEST_BYTES] + labeled)

    def reprieve(self, key: bytes) -> bool:
        """Return True to keep `key`, a victim of the memory tier. False counts as an eviction."""
        if self._reprieves and self.is_needed(key):
            self._reprieves -= 1
            return True
        self._reprieves = min(self._reprieves + REPRIEVES_PER_EVICTION, REPRIEVES_MAX)
        return False
