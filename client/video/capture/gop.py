"""Decides when a video's key frames are frequent enough to supply every sample. This module does no I/O."""

from __future__ import annotations

# Allows for jitter, and for 29.97 frames per second with a key frame every 30.
_TOLERANCE = 1.05
# A group of pictures with more than this is decoded rather than held back.
GOP_PACKETS_MAX, GOP_BYTES_MAX = 4096, 32 << 20


class GopMeter:
    """Measures the current group of pictures (GOP), which is a key frame and the packets that depend on it."""

    def __init__(self, fps: float, frame_s: float, *, assume_short: bool = False) -> None:
        """With `assume_short`, the first key frame counts as following a short group."""
        self._assumes_short = assume_short
        self._limit_s, self._frame_s = _TOLERANCE / fps, frame_s
        self._started_s: float | None = None
        self._packets = self._nbytes = 0
        self.length_s = 0.0
        """The time from the key frame to the latest packet."""

    @property
    def is_short(self) -> bool:
        """Whether the group fits between two samples so far."""
        is_small = self._packets <= GOP_PACKETS_MAX and self._nbytes <= GOP_BYTES_MAX
        return self._started_s is not None and self.length_s <= self._limit_s and is_small

    def add(self, time_s: float | None, nbytes: int) -> None:
        """Count a packet that is not a key frame."""
        self._extend(time_s)
        self._packets += 1
        self._nbytes += nbytes

    def restart(self, time_s: float | None) -> bool:
        """Start a group at a key frame, and return whether the previous one was short and had frames to skip."""
        self._extend(time_s)
        was_skippable = (self.is_short and self._packets > 1) or (self._assumes_short and time_s is not None)
        self._assumes_short = False
        self._started_s, self._packets, self._nbytes, self.length_s = time_s, 1, 0, 0.0
        return was_skippable

    def _extend(self, time_s: float | None) -> None:
        if time_s is None or self._started_s is None:  # Frames without timestamps are timed by counting them all.
            self._started_s = None
        else:  # The count covers timestamps that stall or start again. A packet may be only one field of a frame.
            self.length_s = max(self.length_s, time_s - self._started_s, self._packets * self._frame_s / 2)
