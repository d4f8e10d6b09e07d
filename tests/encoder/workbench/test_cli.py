"""Tests for the usage errors and exit statuses of `edgecache-encoder`."""

from __future__ import annotations

from pathlib import Path

import pytest
from edgecache.common.command_line import USAGE_ERROR
from edgecache.encoder.workbench import cli


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["bench", "--threads", "0"], "--threads: '0': expected a whole number, at least 1"),
        (["bench", "--batch", "many"], "--batch: 'many': expected a whole number, at least 1"),
        (["tune", "--count", "2"], "--count: '2': expected a whole number, at least 3"),
        (["tune", "--max-ms", "-1"], "--max-ms: '-1': expected a number above 0"),
        (["train", "--teacher", "edgecache/tiny", "--images", ".", "--minutes", "nan"], "--minutes: 'nan': expected"),
        (["train", "--teacher", "edgecache/tiny", "--images", ".", "--depth", "-1"], "'-1': expected a whole number"),
        (["library", "build", ".", "--to", "memory://", "--processes", "0"], "--processes: '0': expected a whole"),
        (["train", "--images", "."], "--teacher/--encoder"),
        (["fly"], "'fly' is not one of download"),
    ],
)
def test_usage_error_prints_one_line(arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        cli.main(arguments)
    assert exit_info.value.code == USAGE_ERROR
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize("option", ["--out", "--json", "--plot"])
@pytest.mark.parametrize("command", ["export", "tune", "train"])
def test_output_that_cannot_be_written_is_refused_before_measuring(
    command: str, option: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(tmp_path / "nowhere" / "file")
    arguments = ["--encoder", "edgecache/tiny", "--images", str(tmp_path), option, path]
    if option != "--out":
        arguments += ["--out", str(tmp_path / "out")]
    assert cli.main([command, *arguments]) == cli.FAILED
    (line,) = capsys.readouterr().err.splitlines()
    assert line == f"edgecache-encoder: {path}: there is no directory {tmp_path / 'nowhere'}"
    assert not list(tmp_path.iterdir())


def test_an_interrupt_ends_with_exit_status_130(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupt(options: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setitem(cli._COMMANDS, "bench", interrupt)
    assert cli.main(["bench"]) == cli.INTERRUPTED
    assert capsys.readouterr().err == "edgecache-encoder: interrupted\n"
