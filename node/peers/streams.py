"""What each stream (a camera or a program) has asked for: which features belong together. Pure.

Successive frames of one camera are alike. When this node names the features that it already has, a holder may send only
the difference (`protocol/delta.py`).
"""

from __future__ import annotations

from collections import OrderedDict

from ...protocol.keys import DIGEST_BYTES
from .stream_ids import StreamIds

# Streams whose latest key is kept.
STREAMS_MAX = 1024
# Latest keys whose predecessors are kept: a question may be under way for seconds.
ASKED_MAX = 1024


class Streams(StreamIds):
    """The latest streams by name, and the predecessor of each recently requested key; the oldest go first."""

    def __init__(self) -> None:
        super().__init__()
        self._last: OrderedDict[str, bytes] = OrderedDict()
        self._before: OrderedDict[bytes, bytes] = OrderedDict()

    def asked(self, stream: str, key: bytes) -> None:
        """`stream` requests `key`."""
        before = self._last.pop(stream, None)
        self._last[stream] = key
        if len(self._last) > STREAMS_MAX:
            self._last.popitem(last=False)
        if before is None or before == key or before[DIGEST_BYTES:] != key[DIGEST_BYTES:]:  # another encoder's
            return
        self._before.pop(key, None)
        self._before[key] = before
        if len(self._before) > ASKED_MAX:
            self._before.popitem(last=False)

    def before(self, key: bytes) -> bytes | None:
        """The key that the same stream requested before `key`, whose features probably resemble those of `key`."""
        return self._before.get(key)
