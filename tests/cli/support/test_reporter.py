"""Tests for reporting the results of many items."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from edgecache.cli.support.reporter import Reporter


def test_json_list_is_terminated_after_an_interrupt(capsys: pytest.CaptureFixture[str]) -> None:
    with suppress(KeyboardInterrupt), Reporter(as_json=True) as tally:
        tally.add_success({"image": "a"}, "a line for people")
        tally.add_failure({"image": "b"}, "b", "no image")
        raise KeyboardInterrupt
    output, errors = capsys.readouterr()
    assert output == json.dumps([{"image": "a"}, {"image": "b"}]) + "\n"
    assert errors == "edgecache: b: no image\n"


def test_no_results_print_an_empty_list_unless_interrupted(capsys: pytest.CaptureFixture[str]) -> None:
    with Reporter(as_json=True):
        pass
    assert capsys.readouterr().out == "[]\n"
    with pytest.raises(KeyboardInterrupt), Reporter(as_json=True):
        raise KeyboardInterrupt
    assert capsys.readouterr().out == ""


def test_summary_uses_singular_and_plural() -> None:
    tally = Reporter(as_json=True)
    tally.done = 1
    assert tally.summarize("image") == "1 image done"
    tally.done, tally.failed = 9998, 2
    assert tally.summarize("image") == "9,998 images done, 2 failed"
