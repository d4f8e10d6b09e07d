"""Remembers the cached functions that were edited without a new version. This module does no I/O.

`get` and `similar` find only the results of a version's first origin. A program that has another one would take them
for its own, so its node refuses those reads. Other nodes are not told, so a trial on a laptop stops no service.

A program tells its node whether it is first at its first call with one image, and every 5 s while such calls go on. A
client with a read-only token cannot. The node saves the others in `edited.json`, and refuses their version's `get` and
`similar`, in every namespace, until a first origin reports or the version is cleared. It never refuses `cached`, which
names the encoder `VERSION+image`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ....common.bounded_dict import BoundedDict
from ....protocol.commands import format_command
from ....protocol.function_encoders import function_version_of, holds_image_results
from ....protocol.keys import EncoderIdentity
from .errors import StaleVersion
from .registry import IDENTITIES_MAX, Revision

EDITS_MAX: Final = IDENTITIES_MAX  # A node knows no more encoders, so the oldest edit is of one that has gone.


class EditedFunctions:
    """The encoders of one-image results whose function last ran on this node with a later origin."""

    def __init__(self, revision: Revision) -> None:
        self._revision = revision
        # The stamp of the last clear before each edit, by the encoder's digest.
        self._edits: BoundedDict[bytes, int] = BoundedDict(EDITS_MAX)

    def records(self) -> dict[bytes, int]:
        return dict(self._edits)

    def restore(self, records: Mapping[bytes, int]) -> None:
        self._edits.update(records)

    def add(self, encoder: EncoderIdentity, last_clear: int) -> None:
        if self._edits.get(encoder.digest) != last_clear:
            self._edits.renew(encoder.digest, last_clear)
            self._revision.record_shared_change()  # Only such a change is saved.

    def discard(self, encoder: EncoderIdentity) -> None:
        if self._edits.pop(encoder.digest, None) is not None:
            self._revision.record_shared_change()

    def may_refuse(self, encoder: EncoderIdentity, version: str | None) -> bool:
        """Return whether a read needs `find_refusal`. `cached` requests the encoder's own `version`, and never does."""
        return encoder.digest in self._edits and version != encoder.version and holds_image_results(encoder)

    def find_refusal(self, encoder: EncoderIdentity, last_clear: int) -> StaleVersion | None:
        """Return the error for a read that `may_refuse`, unless a clear has since deleted the earlier results."""
        if last_clear > self._edits[encoder.digest]:
            self.discard(encoder)
            return None
        version = function_version_of(encoder) or ""
        return StaleVersion(
            f"{encoder.name}: the program that last ran version {version} on this node has other code, weights or "
            "variables than the one that stored these features. Change its version, or undo the edit, and run it "
            "again. Then request the new version, or delete the earlier features with: "
            f"{format_command('clear', encoder.name, '--version', version)}"
        )
