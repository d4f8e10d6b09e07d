"""Prints a command's results for many things: each as it comes, a count, and on a terminal the progress."""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ...common.progress import ProgressBar
from .show import fail

if TYPE_CHECKING:
    from types import TracebackType
    from typing import Self

# A refusal about the node, not one picture, comes for each: after so many with equal words, only count them.
_SAME_MAX = 10
# Output for the end waits in memory up to this size, and then on disk. A picture takes 0.4 KB.
_SPOOL_BYTES = 16 << 20


class Tally:
    """Prints a line for each success, or one JSON list of all; failures go to standard error.

    Use it in `with`. The list comes when the block ends, even by an error. With `are_last`, lines wait for that end
    too, and an error drops them. On a terminal, a line at the bottom shows the progress.
    """

    def __init__(self, *, as_json: bool, are_last: bool = False) -> None:
        self.done = 0
        self.failed = 0
        self.is_shown = sys.stderr.isatty()
        """Whether anybody would see how far it is."""
        self._progress = ProgressBar(quiet=True)
        self._as_json = as_json
        self._are_last = are_last
        self._spool = tempfile.SpooledTemporaryFile(_SPOOL_BYTES, "w+", encoding="utf-8")  # noqa: SIM115
        self._said: Counter[str] = Counter()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.conclude()
        with self._spool as spool:
            if self._as_json and (self.done or self.failed or kind is None):
                spool.write("]\n" if self.done or self.failed else "[]\n")
            if kind is None or not self._are_last:
                spool.seek(0)
                shutil.copyfileobj(spool, sys.stdout)

    def expect(self, total: int) -> None:
        """Set how many things there will be."""
        self._progress = ProgressBar(total=total, unit="image", quiet=total <= 1)
        self._update_progress()

    def well(self, fields: Mapping[str, Any], line: str | None) -> None:
        """Report a success: `fields` for programs, `line` for people."""
        self._tell(fields)
        self.done += 1
        self._update_progress()
        if not self._as_json and line is not None:
            with self._progress.suspend():
                print(line, file=self._spool if self._are_last else sys.stdout, flush=True)

    def badly(self, fields: Mapping[str, Any], name: str, reason: str, *, is_of_all: bool = False) -> None:
        """Report a failure and its reason. A reason that `is_of_all` is printed only a few times."""
        self._tell(fields)
        self.failed += 1
        self._said[reason] += is_of_all
        self._update_progress()
        if self._said[reason] <= _SAME_MAX:
            with self._progress.suspend():
                fail(0, f"{name}: {reason}")

    def conclude(self) -> None:
        """End the results: later output stands below them."""
        self._progress.close()
        for reason, count in self._said.items():
            if count > _SAME_MAX:
                fail(0, f"and {count - _SAME_MAX:,} more: {reason}")
        self._said.clear()

    def count(self, thing: str) -> str:
        """`9,998 pictures done, 2 not`."""
        things = thing if self.done == 1 else f"{thing}s"
        return f"{self.done:,} {things} done" + (f", {self.failed:,} not" if self.failed else "")

    def _tell(self, fields: Mapping[str, Any]) -> None:
        if self._as_json:
            self._spool.write((", " if self.done or self.failed else "[") + json.dumps(fields))

    def _update_progress(self) -> None:
        self._progress.update(self.done + self.failed, f"{self.failed:,} failed" if self.failed else "")
