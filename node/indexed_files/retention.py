"""Decides which entries outlast their turn in the eviction order: indexed files, states and labels of live features.

Searches are no hits, so every eviction policy would otherwise take files and labels for cold entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...protocol.keys import DIGEST_BYTES
from ...protocol.label_records import unpack_record
from ...protocol.links import is_state, label_encoder, labeled_encoder
from ..tiers.tier import Need

if TYPE_CHECKING:
    from collections.abc import Callable

    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Payload

# Each eviction pays for a few reprieves, so a memory tier that is full of needed entries still makes progress.
REPRIEVES_PER_EVICTION = 4
REPRIEVES_MAX = 1024


class RetentionRules:
    """Relates features to their label records, and tells the tiers which of them to keep."""

    def __init__(
        self,
        *,
        find_encoder: Callable[[bytes], EncoderIdentity | None],
        knows_encoders: Callable[[], bool],
        last_delete: Callable[[bytes], int],
        may_be_held: Callable[[bytes], bool],
        is_file_label_held: Callable[[bytes], bool],
    ) -> None:
        """Create the rules. All keys are packed.

        Args:
            find_encoder: Looks up an encoder digest.
            knows_encoders: Returns False during startup, when an entry of any unknown encoder may be a label.
            last_delete: Returns the stamp of the last delete that covers a key.
            may_be_held: Returns False only if no member holds a key.
            is_file_label_held: Returns True only if some member holds a label record that names a file.
        """
        self._find_encoder = find_encoder
        self._knows_encoders = knows_encoders
        self._last_delete = last_delete
        self._may_be_held = may_be_held
        self._is_file_label_held = is_file_label_held
        self._reprieves = REPRIEVES_MAX

    def labeled_key(self, key: bytes) -> bytes | None:
        """Return the key of the features that the label record `key` describes, or None if `key` is no label."""
        encoder = self._find_encoder(key[DIGEST_BYTES:])
        labeled = None if encoder is None else labeled_encoder(encoder)
        return None if labeled is None else key[:DIGEST_BYTES] + labeled

    def is_file_label(self, payload: Payload) -> bool:
        """Return whether `payload` is a label record that names a file, and whose features have not been deleted."""
        labeled = labeled_encoder(payload.key.encoder)
        if labeled is None:
            return False
        record = unpack_record(payload, self._last_delete(payload.key.digest + labeled))
        return record is not None and record.has_file

    def has_file_label(self, key: bytes) -> bool:
        """Return whether a file label for the image and encoder of the features `key` is known to exist."""
        labels = label_encoder(key[DIGEST_BYTES:]).digest
        return self._find_encoder(labels) is not None and self._is_file_label_held(key[:DIGEST_BYTES] + labels)

    def need_of(self, key: bytes, *, is_protected: bool) -> Need:
        """Return why `key` must stay. `is_protected` is what the disk remembers about it."""
        if is_state(key):
            return Need.STATE
        if (features := self.labeled_key(key)) is not None:
            if not self._may_be_held(features):
                return Need.LOST_LABEL if is_protected else Need.NONE
            return Need.FILE_LABEL if is_protected else Need.LABEL
        if is_protected or self.has_file_label(key):
            return Need.FILE
        may_be_label = not self._knows_encoders() and self._find_encoder(key[DIGEST_BYTES:]) is None
        return Need.LABEL if may_be_label else Need.NONE

    def reprieve(self, *, is_needed: bool) -> bool:
        """Return True to keep a victim of the memory tier. False counts as an eviction."""
        if is_needed and self._reprieves:
            self._reprieves -= 1
            return True
        self._reprieves = min(self._reprieves + REPRIEVES_PER_EVICTION, REPRIEVES_MAX)
        return False
