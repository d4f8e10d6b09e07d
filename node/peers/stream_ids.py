"""Assigns each request stream (a camera or a client) a small integer ID for the eviction policy."""

from __future__ import annotations

from collections import OrderedDict

from ..eviction.policy import NO_HINTS, EvictionHints
from ..eviction.reuse_predictor import STREAM_BINS

# The number of streams that the eviction policy's forecast can distinguish.
STREAM_IDS_MAX = STREAM_BINS - 1


class StreamIds:
    """An LRU table that maps stream names to integer IDs."""

    def __init__(self) -> None:
        self._ids: OrderedDict[str, int] = OrderedDict()

    def eviction_hints(self, stream: str | None) -> EvictionHints:
        """Return the eviction hints for an entry that `stream` requested, assigning the stream an ID if needed."""
        return EvictionHints(stream=self.assign(stream)) if stream is not None else NO_HINTS

    def assign(self, stream: str) -> int:
        """Mark `stream` as active and return its ID, which is in `range(STREAM_IDS_MAX)`.

        When all IDs are taken, a new stream takes over the ID of the least recently active one.
        """
        stream_id = self._ids.pop(stream, None)
        if stream_id is None:
            stream_id = len(self._ids)
            if stream_id == STREAM_IDS_MAX:
                _, stream_id = self._ids.popitem(last=False)
        self._ids[stream] = stream_id
        return stream_id
