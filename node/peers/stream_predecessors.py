"""Tracks the previous key that each stream (a camera or a client) requested.

Consecutive frames from one camera are similar. If a request names features that this node already has, the peer can
respond with a delta against them (`protocol/delta.py`).
"""

from __future__ import annotations

from collections import OrderedDict

from ...protocol.keys import DIGEST_BYTES

# The number of streams whose latest key is tracked.
STREAMS_MAX = 1024
# The number of keys whose predecessor is tracked. A request can be in flight for seconds.
PREDECESSORS_MAX = 1024


class StreamPredecessors:
    """A bounded LRU table that maps each recently requested key to its predecessor in the same stream."""

    def __init__(self) -> None:
        self._latest_keys: OrderedDict[str, bytes] = OrderedDict()
        self._predecessors: OrderedDict[bytes, bytes] = OrderedDict()

    def record_request(self, stream: str, key: bytes) -> None:
        """Record that `stream` requested `key`."""
        previous = self._latest_keys.pop(stream, None)
        self._latest_keys[stream] = key
        if len(self._latest_keys) > STREAMS_MAX:
            self._latest_keys.popitem(last=False)
        if previous is None or previous == key or previous[DIGEST_BYTES:] != key[DIGEST_BYTES:]:  # The encoders differ.
            return
        self._predecessors.pop(key, None)
        self._predecessors[key] = previous
        if len(self._predecessors) > PREDECESSORS_MAX:
            self._predecessors.popitem(last=False)

    def previous_key(self, key: bytes) -> bytes | None:
        """Return the key that the same stream requested before `key`, or None. Their features are probably similar."""
        return self._predecessors.get(key)
