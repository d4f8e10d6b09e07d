"""Converts an older encoder's features to the current version with fitted maps. This module does no I/O.

With `--convert FILE`, a node retains old features after an upgrade and serves converted ones until the images are
re-encoded. Such a response reports its fidelity and the old encoder. Converted features are never stored or replicated,
so real ones eventually replace them.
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


class ConversionTable:
    """The conversions configured on one node."""

    def __init__(self, conversions: Iterable[Conversion] = ()) -> None:
        """Validate `conversions`. Raises `InvalidValue` for more than 16, or for two between the same encoders."""
        # Conversions are tried in order of decreasing fidelity.
        self._all = sorted(conversions, key=lambda conversion: conversion.fidelity, reverse=True)
        if len(self._all) > CONVERSIONS_MAX:
            raise InvalidValue(f"{len(self._all)} conversions: at most {CONVERSIONS_MAX}")
        seen: set[tuple[EncoderIdentity, EncoderIdentity]] = set()
        for conversion in self._all:
            pair = (conversion.source, conversion.target)
            if pair in seen:
                raise InvalidValue(f"two conversions of {conversion.source} to {conversion.target}")
            seen.add(pair)

    def __len__(self) -> int:
        return len(self._all)

    def source_encoders(self) -> list[EncoderIdentity]:
        return [conversion.source for conversion in self._all]

    def can_convert(self, old: EncoderIdentity, is_current: Callable[[EncoderIdentity], bool]) -> bool:
        """Return whether features of the outdated encoder `old` can be converted to a current one."""
        return any(conversion.source == old and is_current(conversion.target) for conversion in self._all)

    def sources(self, key: FeatureKey, min_fidelity: float) -> list[tuple[FeatureKey, Conversion]]:
        """Return the (old key, conversion) pairs that could substitute for `key`, highest fidelity first."""
        return [
            (FeatureKey(key.digest, conversion.source), conversion)
            for conversion in self._all
            if conversion.target == key.encoder and conversion.fidelity >= min_fidelity
        ]


def convert(old: Payload, conversion: Conversion) -> Payload | None:
    """Convert `old` to the conversion's target encoder, or return None if it does not fit the map.

    The result keeps the note of `old`. Its fidelity combines the error angles of conversion and quantization.
    """
    key = FeatureKey(old.key.digest, conversion.target)
    try:
        stored = payloads.encode(conversion.apply(old.array()), key, note=old.note())
    except InvalidValue:  # The dimension is wrong, or the result overflows.
        return None
    angle = math.acos(max(-1.0, conversion.fidelity)) + math.acos(min(1.0, stored.fidelity))
    return stored.with_fidelity(math.cos(min(math.pi, angle))).with_entry_version(old.entry_version)
