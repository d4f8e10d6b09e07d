"""`edgecache watch`: processes a video, camera or directory and reports how each frame got its features."""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
from collections import Counter
from typing import TYPE_CHECKING, Any

from ...common.progress import ProgressBar
from ..images.files import Unreadable, are_all_missing
from .formatting import INTERRUPTED, NOT_FOUND, SUCCESS, USAGE_ERROR, fail
from .json_lines import JsonLinesWriter
from .outputs import STANDARD_OUTPUT
from .watch_plot import Plot

if TYPE_CHECKING:
    from ..client import Client
    from ..video.watch import Frame, Watch

_REFRESH_INTERVAL_S = 0.5


async def watch(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache watch` until the source ends or the user presses Ctrl-C, and return the exit status."""
    frames = cache.watch(
        arguments.source, fps=arguments.fps, promise=arguments.promise, name=arguments.name, links=arguments.links
    )
    out = arguments.out or (STANDARD_OUTPUT if arguments.json else None)
    writer = None if out is None else JsonLinesWriter(out)
    plot = None if arguments.plot is None else Plot(arguments.plot)
    progress = _StatusLine(frames)
    try:
        async for frame in frames:
            if writer is not None:
                writer.write(frame_to_dict(frame))
            if plot is not None:
                plot.add(frame)
            progress.add(frame)
        progress.clear()
        print(progress.summarize(), file=sys.stderr if out == STANDARD_OUTPUT else sys.stdout)
        return SUCCESS
    except asyncio.CancelledError:  # Ctrl-C
        progress.clear()
        return fail(INTERRUPTED, f"interrupted: {progress.summarize()}")
    except Unreadable as error:
        progress.clear()
        is_mistyped = "://" not in error.path and are_all_missing([error.path])
        return fail(USAGE_ERROR if is_mistyped else NOT_FOUND, f"{error.path}: {error}")
    finally:
        progress.close()
        frames.close()
        if writer is not None:
            writer.close()
        if plot is not None:
            plot.write(frames.name)


def frame_to_dict(frame: Frame) -> dict[str, Any]:
    """Return the JSON record of `frame`. For a reused frame, `from` is the digest of its key frame."""
    line = {"time": round(frame.time, 3), "digest": frame.digest, "how": frame.how}
    if frame.features.reused_from is not None:
        line["from"] = frame.features.reused_from
    return line if frame.file is None else line | {"file": frame.file}


class _StatusLine(logging.Handler):
    """Counts frames by outcome. On a terminal, it keeps a status line below any warnings that are logged."""

    def __init__(self, frames: Watch) -> None:
        super().__init__(logging.WARNING)
        self._frames = frames
        self._counts: Counter[str] = Counter()
        self._is_terminal = sys.stderr.isatty()
        self._bar = ProgressBar(total=None)
        self._timer: asyncio.TimerHandle | None = None
        self._log = logging.getLogger("edgecache")
        self._log.addHandler(self)

    def add(self, frame: Frame) -> None:
        """Count `frame` and schedule a refresh of the status line."""
        self._counts[frame.how] += 1
        if self._is_terminal and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_REFRESH_INTERVAL_S, self._refresh)

    def _refresh(self) -> None:
        self._timer = None
        self._bar.update(status=self.summarize())

    def summarize(self) -> str:
        """Return the totals, such as `50 frames: 41 reused, 9 encoded; the promise held in 4 of 4 checks`."""
        frames, stats = self._counts.total(), self._frames.stats
        if not frames:
            return "no frames"
        parts = [f"{self._counts[how]:,} {how}" for how in ("reused", "encoded")]
        parts += [f"{count:,} from {how}" for how, count in self._counts.items() if how not in ("reused", "encoded")]
        if self._frames.dropped:
            parts.append(f"{self._frames.dropped:,} dropped")
        checks = f"; the promise held in {stats.checks - stats.broken} of {stats.checks} checks" if stats.checks else ""
        return f"{frames:,} {'frame' if frames == 1 else 'frames'}: {', '.join(parts)}{checks}"

    def clear(self) -> None:
        """Remove the status line and stop refreshing it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._bar.close()

    def emit(self, record: logging.LogRecord) -> None:
        """Print a log record above the status line, formatted like the command's other messages."""
        with self._bar.suspend():
            fail(0, record.getMessage())

    def close(self) -> None:
        """Remove the status line and detach this handler from the logger."""
        self.clear()
        self._log.removeHandler(self)
        super().close()
