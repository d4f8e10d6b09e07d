"""Reports results and progress for commands that process many items."""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ...common.columns import wrap_for
from ...common.escaping import echo, escape_controls
from ...common.progress import ProgressBar
from ...protocol.errors import EdgeCacheError
from .formatting import warn
from .terminal import Row, RowFormatter, is_terminal

if TYPE_CHECKING:
    from types import TracebackType

    from ...client.client import Client
    from ...compat import Self

# A node-wide error recurs for every image. After this many identical messages, further ones are only counted.
_REPEATS_MAX = 10
# Deferred output is buffered in memory up to this size, then on disk. Each image adds about 0.4 KB.
_SPOOL_BYTES = 16 << 20


class Reporter:
    """Prints one line per success, or one JSON list of all results. Failures go to standard error.

    Use it as a context manager. The JSON list is printed on exit, even after an exception. With `defer_output`, all
    output waits until then and is discarded after an exception. On a terminal, a progress bar stays below the output.
    With `is_brief`, successes only advance the bar. On a terminal, the column of names starts as wide as `names`.
    """

    def __init__(
        self, *, as_json: bool, defer_output: bool = False, is_brief: bool = False, names: Iterable[str] = ()
    ) -> None:
        self.done = 0
        self.failed = 0
        self._finished = 0
        self._total: int | None = None
        self.is_terminal = sys.stderr.isatty()
        """Whether a progress bar would be visible."""
        self._progress = ProgressBar(quiet=True)
        self._rows = RowFormatter(names) if is_terminal() else None
        self._as_json = as_json
        self._prints_lines = not as_json and not is_brief
        self._defer_output = defer_output
        self._spool = tempfile.SpooledTemporaryFile(_SPOOL_BYTES, "w+", encoding="utf-8")  # noqa: SIM115
        self._error_counts: Counter[str] = Counter()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.finish()
        with self._spool as spool:
            if self._as_json and (self.done or self.failed or kind is None):
                spool.write("]\n" if self.done or self.failed else "[]\n")
            if kind is None or not self._defer_output:
                spool.seek(0)
                shutil.copyfileobj(spool, sys.stdout)

    def start_progress(self, total: int) -> None:
        """Start the progress bar for `total` items. No bar is shown for a single item."""
        self._total = total
        self._progress = ProgressBar(total=total, unit="image", quiet=total <= 1)
        self._update_progress()

    @property
    def remaining(self) -> int | None:
        """The number of items that the progress bar has left, or None if it has not started."""
        return None if self._total is None else max(0, self._total - self._finished)

    def advance(self) -> None:
        """Move the progress bar for an item that has finished, even if it is reported only after earlier ones."""
        self._finished += 1
        self._update_progress()

    def add_success(self, fields: Mapping[str, Any], line: str | None, row: Row | None = None) -> None:
        """Report a success, as `fields` in JSON mode, as `row` on a terminal and otherwise as `line`."""
        self._append_json(fields)
        self.done += 1
        self._update_progress()
        if self._prints_lines and line is not None:
            self._print(escape_controls(line) if row is None or self._rows is None else self._rows.format(row))

    def _print(self, text: str) -> None:
        with self._progress.suspend():
            echo(wrap_for(sys.stdout, text), file=self._spool if self._defer_output else sys.stdout, flush=True)

    def add_failure(self, fields: Mapping[str, Any], name: str, reason: str, *, deduplicate: bool = False) -> None:
        """Report that `name` failed. With `deduplicate`, the same reason is printed at most `_REPEATS_MAX` times."""
        self._append_json(fields)
        self.failed += 1
        self._error_counts[reason] += deduplicate
        self._update_progress()
        if self._error_counts[reason] <= _REPEATS_MAX:
            with self._progress.suspend():
                warn(f"{name}: {reason}")

    def add_note(self, name: str, note: str) -> None:
        """Print a remark about `name` on standard error. The same one is printed at most `_REPEATS_MAX` times."""
        self._error_counts[note] += 1
        if self._error_counts[note] <= _REPEATS_MAX:
            with self._progress.suspend():
                warn(f"{name}: {note}")

    async def disambiguate_encoder(self, cache: Client) -> None:
        """After the last row, make `finish` print the encoder's fingerprint if other weights share its version."""
        if self._rows is not None and self._rows.first_identity is not None:
            with suppress(EdgeCacheError):
                self._rows.add_fingerprint((await cache.cluster()).get("encoders", ()))

    def finish(self) -> None:
        """Remove the progress bar, and print the rows' encoder and how many repeated errors were suppressed."""
        self._progress.close()
        if self._rows is not None and self._rows.footer:
            self._print(self._rows.footer)
        self._rows = None
        for reason, count in self._error_counts.items():
            if count > _REPEATS_MAX:
                warn(f"and {count - _REPEATS_MAX:,} more: {reason}")
        self._error_counts.clear()

    def summarize(self, noun: str) -> str:
        """Return the totals as text, such as `9,998 images done, 2 failed`."""
        label = noun if self.done == 1 else f"{noun}s"
        return f"{self.done:,} {label} done" + (f", {self.failed:,} failed" if self.failed else "")

    def _append_json(self, fields: Mapping[str, Any]) -> None:
        """Append `fields` to the buffered JSON list, if JSON output is enabled."""
        if self._as_json:
            self._spool.write((", " if self.done or self.failed else "[") + json.dumps(fields))

    def _update_progress(self) -> None:
        finished = max(self._finished, self.done + self.failed)
        self._progress.update(finished, f"{self.failed:,} failed" if self.failed else "")
