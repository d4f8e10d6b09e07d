"""Converts an older encoder's features to those of the current version, by fitted maps. Pure.

Opt-in (`--convert FILE`): after an upgrade, a node keeps old features if a map leads from them to the current version,
and answers with converted ones until the new ones are encoded. Such an answer names its fidelity and the old encoder.
The node never keeps or shares converted features, so that real ones replace them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from ...protocol import payload as payloads
from ...protocol.errors import InvalidValue
from ...protocol.keys import FeatureKey

if TYPE_CHECKING:
    from ...protocol.conversion import Conversion
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Payload

CONVERSIONS_MAX = 16


class Conversions:
    """The maps that one node was given."""

    def __init__(self, given: Iterable[Conversion] = ()) -> None:
        """InvalidValue for two maps between the same encoders, and for more than 16."""
        # The truest first, since nodes try them in this order.
        self._all = sorted(given, key=lambda conversion: conversion.fidelity, reverse=True)
        if len(self._all) > CONVERSIONS_MAX:
            raise InvalidValue(f"{len(self._all)} conversions: at most {CONVERSIONS_MAX}")
        seen: set[tuple[EncoderIdentity, EncoderIdentity]] = set()
        for conversion in self._all:
            ends = (conversion.source, conversion.target)
            if ends in seen:
                raise InvalidValue(f"two conversions of {conversion.source} to {conversion.target}")
            seen.add(ends)

    def __len__(self) -> int:
        return len(self._all)

    def keeps(self, old: EncoderIdentity, is_current: Callable[[EncoderIdentity], bool]) -> bool:
        """Whether features of `old`, which is not current any more, are worth keeping."""
        return any(conversion.source == old and is_current(conversion.target) for conversion in self._all)

    def sources(self, key: FeatureKey, min_fidelity: float) -> list[tuple[FeatureKey, Conversion]]:
        """The keys of old features that may stand in for those of `key`, and their maps, the truest first."""
        return [
            (FeatureKey(key.digest, conversion.source), conversion)
            for conversion in self._all
            if conversion.target == key.encoder and conversion.fidelity >= min_fidelity
        ]


def convert(old: Payload, conversion: Conversion) -> Payload | None:
    """Features of the same image for the conversion's target encoder; None when `old` does not fit the map.

    They keep the note of `old`. Their fidelity adds the errors of converting and storing, as angles.
    """
    key = FeatureKey(old.key.digest, conversion.target)
    try:
        stored = payloads.encode(conversion.apply(old.array()), key, note=old.note())
    except InvalidValue:  # another dim than the map was fitted on, or values that floats cannot hold
        return None
    angle = math.acos(max(-1.0, conversion.fidelity)) + math.acos(min(1.0, stored.fidelity))
    return stored.of_fidelity(math.cos(min(math.pi, angle))).labelled(old.label)
