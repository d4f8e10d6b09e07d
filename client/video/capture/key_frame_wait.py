"""Decides how long a new connection waits for its first key frame. This module does no I/O."""

from __future__ import annotations

# "Smart" codecs such as H.264+ stretch the key frame interval in quiet scenes, to a minute or more.
KEY_FRAME_WAIT_MAX_S = 300.0
# If this many key frames have produced no image, the interval is not the problem.
_KEY_FRAMES_MAX = 2


class KeyFrameWait:
    """Follows the video packets that precede a connection's first decoded frame."""

    def __init__(self) -> None:
        self.waited_s = 0.0
        """The time from the first packet to the latest."""
        self._started_at: float | None = None
        self._key_frames = 0
        self._has_other_frames = self._has_decoded = False

    @property
    def is_pending(self) -> bool:
        """Whether video has arrived that cannot be decoded without a key frame."""
        return self._has_other_frames and not self._has_decoded and self._key_frames < _KEY_FRAMES_MAX

    @property
    def has_expired(self) -> bool:
        return self.is_pending and self.waited_s > KEY_FRAME_WAIT_MAX_S

    def record_packet(self, now: float, *, is_key_frame: bool, has_decoded: bool) -> None:
        if self._started_at is None:
            self._started_at = now
        self.waited_s = now - self._started_at
        self._key_frames += is_key_frame
        self._has_other_frames |= not is_key_frame
        self._has_decoded = has_decoded

    def describe_failure(self) -> str:
        """Explain a connection that ended while the wait was pending."""
        problem = "the video stopped before its first key frame"
        if self.has_expired:
            problem = f"video arrived for {KEY_FRAME_WAIT_MAX_S:g} s without a key frame"
        return f"{problem}; shorten the camera's key frame interval, or turn off its smart codec or intra refresh"
