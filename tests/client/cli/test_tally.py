"""What a command says of many things."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from edgecache.client.cli.tally import Tally


def test_a_json_list_that_has_begun_also_ends(capsys: pytest.CaptureFixture[str]) -> None:
    with suppress(KeyboardInterrupt), Tally(as_json=True) as tally:
        tally.well({"image": "a"}, "a line for people")
        tally.badly({"image": "b"}, "b", "no image")
        raise KeyboardInterrupt
    output, errors = capsys.readouterr()
    assert output == json.dumps([{"image": "a"}, {"image": "b"}]) + "\n"
    assert errors == "edgecache: b: no image\n"


def test_nothing_is_an_empty_json_list_unless_there_was_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    with Tally(as_json=True):
        pass
    assert capsys.readouterr().out == "[]\n"
    with pytest.raises(KeyboardInterrupt), Tally(as_json=True):
        raise KeyboardInterrupt
    assert capsys.readouterr().out == ""


def test_the_count_says_one_picture_and_two_pictures() -> None:
    tally = Tally(as_json=True)
    tally.done = 1
    assert tally.count("picture") == "1 picture done"
    tally.done, tally.failed = 9998, 2
    assert tally.count("picture") == "9,998 pictures done, 2 not"
