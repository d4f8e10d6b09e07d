"""The recent hits of which other members have yet to hear (`peers/replication/hit_reporter.py`)."""

from __future__ import annotations

from itertools import islice

KEYS_MAX = 16_384  # In each table, at up to 2.5 MB.


class HitLog:
    """Holds ordered sets of packed keys. Readers assign to them directly, so that a hit costs no call."""

    def __init__(self) -> None:
        self.from_memory: dict[bytes, None] = {}
        self.from_disk: dict[bytes, None] = {}
        """These are kept apart, so that a scan cannot displace the hottest keys."""
        self.from_peers: dict[bytes, None] = {}
        """The peer that served such a hit reports it, although storing it here has already counted as a use."""

    def trim(self) -> None:
        """Forget the oldest keys beyond `KEYS_MAX`. Call this every second."""
        for keys in self.from_memory, self.from_disk, self.from_peers:
            if (excess := len(keys) - KEYS_MAX) > 0:
                for key in list(islice(keys, excess)):
                    del keys[key]

    def take_served(self) -> list[bytes]:
        """Remove and return the keys that this node's own tiers have served."""
        keys = list(self.from_disk | self.from_memory)
        self.from_disk.clear()
        self.from_memory.clear()
        return keys
