"""Tests for the progress display, on a terminal and with redirected output."""

import io
import re
import sys
import threading
from contextlib import redirect_stderr

import pytest
from edgecache.common.progress import ProgressBar


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("options", "done", "expected"),
    [
        ({"label": "run"}, 0.5, r"run:  50%\|.*\| \[.* left, busy\]"),
        ({"total": 2000, "unit": "image"}, 1000, r" 50%\|.*\| 1,000/2,000 \[.* image.*, busy\]"),
        ({"total": 2, "unit": "image"}, 3, r"100%\|.*\| 2/2 .*"),
        ({"total": None}, 0, "busy"),
    ],
)
def test_bar_is_redrawn_below_output_and_erased_on_close(options, done, expected) -> None:
    threads = set(threading.enumerate())
    with redirect_stderr(Terminal()) as terminal, ProgressBar(**options) as bar:
        bar.update(done, "busy")
        with bar.suspend():
            print("message", file=sys.stderr)
        assert set(threading.enumerate()) <= threads
    assert re.search(rf"\rmessage\n\r{expected}\r +\r$", terminal.getvalue())


def test_quiet_bar_prints_nothing() -> None:
    with redirect_stderr(Terminal()) as terminal, ProgressBar(quiet=True, log_interval_s=0) as bar:
        bar.update(0.5)
    assert terminal.getvalue() == ""


@pytest.mark.parametrize(("interval_s", "expected"), [(None, ""), (30, ""), (0, r"run:  50%[^\r]*, busy\]\n")])
def test_redirected_output_gets_plain_lines_at_the_log_interval(interval_s, expected, capsys) -> None:
    with ProgressBar("run", log_interval_s=interval_s) as bar:
        bar.update(0.5, "busy")
    assert re.fullmatch(expected, capsys.readouterr().err)
