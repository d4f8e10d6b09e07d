"""Samples frames at a fixed rate, tolerating missing and irregular timestamps."""

from __future__ import annotations

import math

from ...protocol.errors import InvalidValue

FPS = 5.0
FPS_MAX = 1000.0


def check_fps(fps: float) -> None:
    """Raise `InvalidValue` unless `0 < fps <= FPS_MAX`."""
    if not 0 < fps <= FPS_MAX:
        raise InvalidValue(f"fps {fps}: expected a frame rate above 0 and at most {FPS_MAX:g}")


class Timeline:
    """Converts frame timestamps to monotonic seconds since the first frame.

    Some streams have no timestamps. Others start again at zero when a camera restarts or where two videos were joined.
    """

    def __init__(self, frame_s: float) -> None:
        """Create a timeline with a nominal frame interval of `frame_s` seconds."""
        self._frame_s = frame_s
        self._shift = math.nan
        self._last = -frame_s

    def advance(self, timestamp: float | None) -> float:
        """Advance to the next frame and return its monotonic time. `timestamp` is the frame's own, if it has one."""
        if timestamp is None or not math.isfinite(timestamp):
            now = self._last + self._frame_s
        else:
            now = timestamp + self._shift
            if not now >= self._last:  # Also true for the first frame, where the shift is NaN.
                now = self._last + self._frame_s
                self._shift = now - timestamp
        self._last = now
        return now


class Sampler:
    """Selects the frame nearest to each tick of a fixed grid, so that sampling 24 fps at 5 fps yields exactly 5."""

    def __init__(self, fps: float, frame_s: float) -> None:
        self._step = 1 / fps
        self._slack = min(frame_s, self._step) / 2
        self._due = -math.inf

    def sample(self, time: float) -> bool:
        """Advance to the frame at `time` and return whether it is selected. `time` must not decrease."""
        if time < self._due - self._slack:
            return False
        # Restart the grid after a gap instead of catching up with a burst.
        self._due = (self._due if time < self._due + self._step else time) + self._step
        return True
