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

from ....common.bounded_dict import BoundedDict
from ....protocol.messages import DimensionRecord

# Larger than the registry's limit, because retired and not yet registered encoders count too.
DIMENSIONS_MAX = 512
RETIREMENTS_MAX = 2**53
STORED_WEIGHT_MAX, RUN_WEIGHT = 62, 63

UNKNOWN = DimensionRecord()


class FeatureDimensions:
    """The winning dimension record of each encoder, by encoder digest."""

    def __init__(self) -> None:
        self._records: BoundedDict[bytes, DimensionRecord] = BoundedDict(DIMENSIONS_MAX)

    def get(self, encoder: bytes) -> DimensionRecord:
        """Return the record of `encoder`. Its `dim` is 0 if the dimension is unknown."""
        return self._records.get(encoder, UNKNOWN)

    def is_retired(self, encoder: bytes) -> bool:
        """Return whether `encoder` was retired and has received no features since."""
        return self.get(encoder).ends > 0 and self.get(encoder).weight == 0

    def persistent_records(self) -> dict[bytes, DimensionRecord]:
        """Return the records that must survive a restart: those set by puts and those of retired encoders."""
        return {encoder: record for encoder, record in self._records.items() if record.weight < RUN_WEIGHT}

    def merge(self, encoder: bytes, record: DimensionRecord) -> bool:
        """Adopt `record` if it is greater than the current one, and return whether it was adopted."""
        if record <= self.get(encoder):
            return False
        self._records.renew(encoder, record)
        return True

    def record_dimension(self, encoder: bytes, dim: int = 0, count: int = 1) -> bool:
        """Record that this node stores `count` entries of `encoder`, and return whether the record changed.

        `dim` is used only if no dimension is known yet.
        """
        known = self.get(encoder)
        weight = min(max(count, 1).bit_length(), STORED_WEIGHT_MAX)
        return self.merge(encoder, DimensionRecord(known.ends, max(known.weight, weight), known.dim or dim))

    def record_running(self, encoder: bytes, dim: int) -> bool:
        """Record the authoritative `dim` of an encoder that this node runs, and return whether the record changed."""
        known, record = self.get(encoder), DimensionRecord(self.get(encoder).ends, RUN_WEIGHT, dim)
        if record < known:  # Override a wrong dimension announced by another node.
            record = DimensionRecord(min(known.ends + 1, RETIREMENTS_MAX), RUN_WEIGHT, dim)
        return self.merge(encoder, record)

    def retire(self, encoder: bytes) -> None:
        """Mark `encoder` as retired and reset its dimension."""
        self.merge(encoder, DimensionRecord(min(self.get(encoder).ends + 1, RETIREMENTS_MAX)))
