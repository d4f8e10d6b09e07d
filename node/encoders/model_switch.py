"""Decides whether an invalidation by fingerprint may switch members to other weights. This module does no I/O.

A member whose weights are refused sends its images to one that runs the selected weights. That completes an upgrade,
but it would return wrong features if the two are unrelated models with the same file name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from ...protocol.messages import MAY_RUN, PREDECESSOR, RUNS, RUNS_SECONDARY, SUCCESSOR
from ..validity.versions.errors import format_names
from ..validity.versions.refusals import FILE_NAME_RULE, spell

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from ...protocol.keys import EncoderIdentity

_LOADED = RUNS | RUNS_SECONDARY
_NOW = '--now (over HTTP, "now": true)'


class ModelSwitch:
    """What keeping only the `selected` weights would do to the members."""

    def __init__(
        self,
        selected: EncoderIdentity,
        others: Sequence[EncoderIdentity],
        reports: Sequence[tuple[str, Mapping[EncoderIdentity, int]]],
        unanswered: Sequence[str],
    ) -> None:
        """`others` are the weights that it would refuse. `reports` has each responding member's name and flags."""
        self._selected = selected
        self._loaded: dict[EncoderIdentity, None] = {}
        self._replaced: set[EncoderIdentity] = set()
        self._runners: list[tuple[str, EncoderIdentity]] = []
        for member, report in reports:
            for weights, flags in report.items():
                if flags & _LOADED:
                    self._loaded[weights] = None
                if flags & (_LOADED | MAY_RUN) and weights in others:
                    self._runners.append((member, weights))
                if flags & PREDECESSOR and report.get(selected, 0) & SUCCESSOR:
                    self._replaced.add(weights)
        self.is_loaded = selected in self._loaded
        self.switched = sorted({member for member, _ in self._runners})
        """The names of the members that run the other weights."""
        self.unanswered = unanswered if others else ()
        """The names of the members that are away or silent, and so may run them."""

    def check(self) -> None:
        """Raise `InvalidValue` if the selection looks like a mistake."""
        name = self._selected.name
        selected = spell(self._selected)
        if not self._loaded:  # The version only becomes pending, which refuses no weights.
            return
        if not self.is_loaded:
            raise InvalidValue(
                f"{name}: no reachable member has loaded {selected}, so nothing was changed. Members have loaded "
                f"{format_names(list(map(spell, self._loaded)))}{self._name_switched()}. Pass the fingerprint to keep "
                f"or, to delete and refuse the loaded weights anyway, use {_NOW}. {FILE_NAME_RULE}"
            )
        unrelated = [f"{member} runs {spell(each)}" for member, each in self._runners if each not in self._replaced]
        if unrelated:
            raise InvalidValue(
                f"{name}: {format_names(sorted(unrelated))}, which may be another model, so nothing was changed. "
                f"{FILE_NAME_RULE}. No member has a record that {selected} directly replaced those weights, and a "
                "fresh container or data directory never has one. If it is the same model, replace the file on those "
                f"members first. To switch them to {selected} and delete their entries instead, use {_NOW}"
            )

    def _name_switched(self) -> str:
        return f" (on {format_names(self.switched)})" if self.switched else ""
