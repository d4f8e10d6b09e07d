"""Picks the frames of a film or a camera that are looked at, whatever their times do. Pure."""

from __future__ import annotations

import math

from ...protocol.errors import InvalidValue

FPS = 5.0
FPS_MAX = 1000.0


def check_fps(fps: float) -> None:
    """Raise InvalidValue if nobody can look at so many frames a second."""
    if not 0 < fps <= FPS_MAX:
        raise InvalidValue(f"fps {fps}: expected frames a second, above 0 and at most {FPS_MAX:g}")


class Timeline:
    """The time of each frame, in seconds from the first, that never goes back.

    Some streams have no times, and others begin again at zero when a camera restarts or two films were joined.
    """

    def __init__(self, frame_s: float) -> None:
        """`frame_s` is the usual time from one frame to the next."""
        self._frame_s = frame_s
        self._shift = math.nan
        self._last = -frame_s

    def at(self, given: float | None) -> float:
        """The time of the next frame, whose own is `given`."""
        if given is None or not math.isfinite(given):
            now = self._last + self._frame_s
        else:
            now = given + self._shift
            if not now >= self._last:  # the first one, too
                now = self._last + self._frame_s
                self._shift = now - given
        self._last = now
        return now


class Sampler:
    """Takes a frame for each point of a steady grid: the nearest one, so that 5 of 24 a second are 5."""

    def __init__(self, fps: float, frame_s: float) -> None:
        self._step = 1 / fps
        self._slack = min(frame_s, self._step) / 2
        self._due = -math.inf

    def takes(self, time: float) -> bool:
        """Whether the frame at `time` is one of them. Times never go back."""
        if time < self._due - self._slack:
            return False
        # After a gap the grid begins anew: what was missed is not made up for by a burst.
        self._due = (self._due if time < self._due + self._step else time) + self._step
        return True
