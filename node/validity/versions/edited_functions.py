"""Remembers the cached functions that were edited without a new version. This module does no I/O.

A function's *origin* is its code together with the values that the code reads. `get` and `similar` find only the
results of the first origin that stored any under a version. After an edit, a program would mistake those results for
its own, so its node refuses these reads. Other nodes are not told, so that trying an edit on a laptop does not stop a
service elsewhere.

A program tells its node whether it has the first origin when it first calls the function with a single image, and every
5 s while such calls go on. A client with a read-only token cannot report this. The node saves the edited functions in
`edited.json`. It refuses `get` and `similar` for their versions, in every namespace, until a program with the first
origin reports or the version is cleared. It never refuses the lookups of `cached` itself, which it recognizes because
they request the version `VERSION+image`.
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
    """The cached functions whose last run on this node was by a program with another origin than the first.

    Each is identified by the encoder that holds its results for single images.
    """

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
            # Edits are not gossiped, but only a shared change makes `VersionStore` save its files.
            self._revision.record_shared_change()

    def discard(self, encoder: EncoderIdentity) -> None:
        if self._edits.pop(encoder.digest, None) is not None:
            self._revision.record_shared_change()

    def may_refuse(self, encoder: EncoderIdentity, version: str | None) -> bool:
        """Return whether a read may concern an edited function, so that the caller must call `find_refusal`.

        This is false for the lookups of `cached`, whose `version` is exactly that of `encoder`.
        """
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
