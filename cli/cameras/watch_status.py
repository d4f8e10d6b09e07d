"""The status line, messages and summary of `edgecache watch`."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter
from contextvars import ContextVar
from typing import TYPE_CHECKING

from ...common.progress import ProgressBar
from ..support.formatting import warn

if TYPE_CHECKING:
    from ...client.video.watch import Watch

_REFRESH_INTERVAL_S = 0.5

message_prefix: ContextVar[str] = ContextVar("message_prefix", default="")
"""Names the camera that the current task or reader thread works for."""


class Tally:
    """Counts one camera's frames by outcome."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.counts: Counter[str] = Counter()
        self.watch: Watch | None = None

    def summarize(self) -> str:
        """Return the totals, such as `50 frames: 41 reused, 9 encoded; the promise held in 4 of 4 checks`."""
        if self.watch is None or not (frames := self.counts.total()):
            return f"{self.prefix}no frames"
        parts = [f"{self.counts[how]:,} {how}" for how in ("reused", "encoded")]
        parts += [f"{count:,} from {how}" for how, count in self.counts.items() if how not in ("reused", "encoded")]
        if self.watch.dropped:
            parts.append(f"{self.watch.dropped:,} dropped")
        stats = self.watch.stats
        checks = ""
        if stats.checks and self.counts["reused"]:  # Without reuse, a failed check has harmed no frame.
            checks = f"; the promise held in {stats.checks - stats.broken} of {stats.checks} checks"
        return f"{self.prefix}{frames:,} {'frame' if frames == 1 else 'frames'}: {', '.join(parts)}{checks}"


class StatusLine(logging.Handler):
    """Prints logged warnings. On a terminal, it keeps the frame counts below them."""

    def __init__(self, tallies: list[Tally]) -> None:
        super().__init__(logging.WARNING)
        self._tallies = tallies
        self._is_terminal = sys.stderr.isatty()
        self._bar = ProgressBar(total=None)
        self._timer: asyncio.TimerHandle | None = None
        self._log = logging.getLogger("edgecache")
        self._log.addHandler(self)

    def schedule_refresh(self) -> None:
        if self._is_terminal and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_REFRESH_INTERVAL_S, self._refresh)

    def _refresh(self) -> None:
        self._timer = None
        totals = ", ".join(f"{tally.prefix}{tally.counts.total():,} frames" for tally in self._tallies)
        self._bar.update(status=self._tallies[0].summarize() if len(self._tallies) == 1 else totals)

    def emit(self, record: logging.LogRecord) -> None:
        """Print a log record above the status line, formatted like the command's other messages."""
        with self._bar.suspend():
            warn(message_prefix.get() + record.getMessage())

    def close(self) -> None:
        """Remove the status line and detach this handler from the logger."""
        if self._timer is not None:
            self._timer.cancel()
        self._bar.close()
        self._log.removeHandler(self)
        super().close()
