"""A CRDT through which all nodes agree on each encoder's feature dimension. This module does no I/O.

An encoder's first features fix its dimension. However, two nodes may receive first features concurrently or on both
sides of a partition, and messages can be delayed, duplicated or reordered. Each node therefore gossips a
`DimensionRecord`, and the greater record wins, so nodes that have seen the same records agree (Shapiro et al.,
"Conflict-free Replicated Data Types", SSS 2011). Records are compared by these fields, in order:

- `ends`: how often the encoder has been retired. The next features then fix the dimension again.
- `weight`: the bit length of a node's entry count, so that one stray entry cannot outweigh a thousand. A running
  encoder outweighs any count, because its dimension is certain.
- `dim`: the dimension itself, as a tiebreaker.
"""

from __future__ import annotations

from ...protocol.messages import Length

# Larger than the registry's limit, because retired and not yet registered encoders count too.
LENGTHS_MAX = 256
ENDS_MAX = 2**53
GIVEN_WEIGHT_MAX, RUN_WEIGHT = 62, 63

UNKNOWN = Length()


class Lengths:
    """The winning dimension record of each encoder, by encoder digest."""

    def __init__(self) -> None:
        self._lengths: dict[bytes, Length] = {}

    def of(self, encoder: bytes) -> Length:
        """Return the record of `encoder`. Its `dim` is 0 if the dimension is unknown."""
        return self._lengths.get(encoder, UNKNOWN)

    def is_over(self, encoder: bytes) -> bool:
        """Return whether `encoder` was retired and has received no features since."""
        return self.of(encoder).ends > 0 and self.of(encoder).weight == 0

    def settled(self) -> dict[bytes, Length]:
        """Return the records that must survive a restart: those set by puts and those of retired encoders."""
        return {encoder: record for encoder, record in self._lengths.items() if record.weight < RUN_WEIGHT}

    def hear(self, encoder: bytes, said: Length) -> bool:
        """Adopt `record` if it is greater than the current one, and return whether it was adopted."""
        if said <= self.of(encoder):
            return False
        self._lengths.pop(encoder, None)
        self._lengths[encoder] = said
        while len(self._lengths) > LENGTHS_MAX:
            del self._lengths[next(iter(self._lengths))]
        return True

    def is_there(self, encoder: bytes, dim: int = 0, number: int = 1) -> bool:
        """Record that this node stores `count` entries of `encoder`, and return whether the record changed.

        `dim` is used only if no dimension is known yet.
        """
        known = self.of(encoder)
        weight = min(max(number, 1).bit_length(), GIVEN_WEIGHT_MAX)
        return self.hear(encoder, Length(known.ends, max(known.weight, weight), known.dim or dim))

    def runs(self, encoder: bytes, dim: int) -> bool:
        """Record the authoritative `dim` of an encoder that this node runs, and return whether the record changed."""
        known, record = self.of(encoder), Length(self.of(encoder).ends, RUN_WEIGHT, dim)
        if record < known:  # Override a wrong dimension announced by another node.
            record = Length(min(known.ends + 1, ENDS_MAX), RUN_WEIGHT, dim)
        return self.hear(encoder, record)

    def end(self, encoder: bytes) -> None:
        """Mark `encoder` as retired and reset its dimension."""
        self.hear(encoder, Length(min(self.of(encoder).ends + 1, ENDS_MAX)))
