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
ASKED_MAX = 1024


class Streams:
    """A bounded LRU table that maps each recently requested key to its predecessor in the same stream."""

    def __init__(self) -> None:
        self._last: OrderedDict[str, bytes] = OrderedDict()
        self._before: OrderedDict[bytes, bytes] = OrderedDict()

    def asked(self, stream: str, key: bytes) -> None:
        """Record that `stream` requested `key`."""
        previous = self._last.pop(stream, None)
        self._last[stream] = key
        if len(self._last) > STREAMS_MAX:
            self._last.popitem(last=False)
        if previous is None or previous == key or previous[DIGEST_BYTES:] != key[DIGEST_BYTES:]:  # The encoders differ.
            return
        self._before.pop(key, None)
        self._before[key] = previous
        if len(self._before) > ASKED_MAX:
            self._before.popitem(last=False)

    def before(self, key: bytes) -> bytes | None:
        """Return the key that the same stream requested before `key`, or None. Their features are probably similar."""
        return self._before.get(key)
