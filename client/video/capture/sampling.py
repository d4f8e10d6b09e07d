"""Samples frames at a fixed rate, tolerating missing and irregular timestamps."""

from __future__ import annotations

import math

from ....protocol.errors import InvalidValue

FPS = 5.0
FPS_MAX = 1000.0

# The most video that a live source is expected to deliver at once. Beyond this, its timestamps are not believed.
BURST_MAX_S = 30.0
# The share by which a camera's clock may run slow without making its frames appear older and older.
_DRIFT_MAX = 0.01
# A burst is played faster than real time, so that a backlog always shrinks.
_HOLD_SHARE = 0.75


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

    def is_due(self, time: float) -> bool:
        """Return whether a frame at `time` would be selected."""
        return time >= self._due - self._slack

    def sample(self, time: float) -> bool:
        """Advance to the frame at `time` and return whether it is selected. `time` must not decrease."""
        if not self.is_due(time):
            return False
        # Restart the grid after a gap instead of catching up with a burst.
        self._due = (self._due if time < self._due + self._step else time) + self._step
        return True


class LiveSampler:
    """Samples a live source by timestamp, so that frames that arrive together, as in HLS, are not taken for one."""

    def __init__(self, fps: float, frame_s: float) -> None:
        self._sampler = Sampler(fps, frame_s)
        self._step_s = max(1 / fps, min(frame_s, 1))
        self._previous: tuple[float, float] | None = None  # The position and arrival of the last selected frame.
        self._age_s = 0.0
        self._ahead_s = 0.0

    @property
    def hold_s(self) -> float:
        """How long a selected frame may wait for a busy consumer before the next one replaces it."""
        return _HOLD_SHARE * self._step_s if self._ahead_s < BURST_MAX_S else 0.0

    def sample(self, position_s: float | None, arrival_s: float) -> float | None:
        """Return the estimated age in seconds of the next frame if it is selected, otherwise None.

        The age is measured against the frame that arrived most promptly. Without a `position_s`, the frame is sampled
        by its arrival.
        """
        if position_s is None:
            self._ahead_s = BURST_MAX_S  # Holding a frame would distort the arrival of the next.
            return 0.0 if self._sampler.sample(arrival_s) else None
        last_position_s, last_arrival_s = self._previous or (position_s, arrival_s)
        elapsed_s = arrival_s - last_arrival_s
        # The second condition keeps frames coming from a camera whose clock is stuck or far too slow.
        if not self._sampler.sample(position_s) and elapsed_s < 2 * self._step_s:
            return None
        self._previous = position_s, arrival_s
        self._ahead_s = min(max(0, self._ahead_s + self._step_s - elapsed_s), 2 * BURST_MAX_S)
        self._age_s += (1 - _DRIFT_MAX) * elapsed_s - (position_s - last_position_s)
        if not 0 <= self._age_s <= BURST_MAX_S or position_s == last_position_s:
            self._age_s = 0.0
        return self._age_s
