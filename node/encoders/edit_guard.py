"""Keeps a program that has edited a cached function from reading the results of the earlier code."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from ...protocol.function_encoders import holds_image_results
from ...protocol.keys import EncoderIdentity, FeatureKey
from ..ordering.tombstone_names import EVERY_IMAGE

if TYPE_CHECKING:
    from ..ordering.write_order import WriteOrder
    from ..validity.versions.edited_functions import EditedFunctions
    from ..validity.versions.errors import StaleVersion


class EditGuard:
    """Refuses reads of a cached function's results after it has been edited (`edited_functions.py`)."""

    def __init__(self, edits: EditedFunctions, order: WriteOrder) -> None:
        self._edits = edits
        self._order = order

    def record_origin(self, encoder: EncoderIdentity, *, is_first: bool) -> None:
        """Note whether the program that has just run a cached function is the one whose results `encoder` holds.

        Raises `InvalidValue` for any other kind of encoder.
        """
        if not holds_image_results(encoder):
            raise InvalidValue(f"{encoder}: expected the encoder of a cached function's one-image results")
        if is_first:
            self._edits.discard(encoder)
        else:
            self._edits.add(encoder, self._find_last_clear(encoder))

    def find_refusal(self, encoder: EncoderIdentity, version: str | None) -> StaleVersion | None:
        """Return the error for a read of `encoder` that has requested `version`, or None if it may be served."""
        if not self._edits.may_refuse(encoder, version):
            return None
        return self._edits.find_refusal(encoder, self._find_last_clear(encoder))

    def _find_last_clear(self, encoder: EncoderIdentity) -> int:
        return self._order.stamp_of(FeatureKey(EVERY_IMAGE, encoder))
