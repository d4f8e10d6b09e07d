"""How many entries a node's disk index can hold. The node enforces this, and `edgecache watch` estimates with it."""

from __future__ import annotations

# These follow the tables in `node/tiers/disk`.
_ENTRY_TABLE_BYTES = 74  # The columns and half a bucket.
_EVICTION_ORDER_BYTES = 16
_SLOT_TABLE_BYTES = 1
ENTRY_MEMORY_BYTES = _ENTRY_TABLE_BYTES + _EVICTION_ORDER_BYTES + _SLOT_TABLE_BYTES


def count_indexable_entries(memory_bytes: int) -> int:
    """Return how many entries fit in half of `--memory`. The memory tier shrinks as the index grows."""
    return memory_bytes // 2 // ENTRY_MEMORY_BYTES
