"""An owner sees which URLs were skipped, and can say which are images."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest
from edgecache.simulations import cli
from edgecache.simulations.logs.log_urls import PREFIXES_MAX, UrlFilter

COMMANDS = ["cluster --workload", "plan --p95-ms 900 --seeds 1 --workload", "sweep grid.toml --jobs 1 --workload"]


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    urls = ["/picture/1/300", "/picture/2/300", "/picture/1/300", "/", "/icon.png"]
    line = '::1 - - [18/Dec/2026:10:00:0{} +0000] "GET {} HTTP/1.1" 200 900\n'
    Path("web.log").write_text("".join(line.format(*request) for request in enumerate(urls)))
    Path("grid.toml").write_text("grid.seed = [1]")

    def run(command, flags="", status=0):
        assert cli.main(shlex.split(f"{command} web.log --quiet {flags}")) == status
        return "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize("command", COMMANDS)
def test_skipped_prefix_is_beside_the_verdict_with_a_flag_that_works(run, command):
    *_, caveat, verdict = run(command).splitlines()
    assert "leave out 4 of 5 requests" in caveat
    assert "/picture/ (3), / (1)" in caveat
    assert "it gave 1 of" in verdict
    assert "it gave 4 of" in run(command, caveat.partition("as in ")[2])


def test_terminal_shows_the_prefix_in_its_first_paragraph(run, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert "/picture/" in run(COMMANDS[0]).partition("\n\n")[0]


@pytest.mark.parametrize(("pattern", "skipped"), [("/picture/", 2), ("/picture/2", 4)])
def test_own_pattern_is_questioned_only_if_it_skips_most_requests(run, pattern, skipped):
    output = run("policies --policy lru --trace", f"--image-urls {pattern}")
    assert f"skipped {skipped} of the log's lines" in output
    assert ("widen the pattern" in output) == (skipped == 4)


@pytest.mark.parametrize("command", [COMMANDS[0], "policies --trace"])
@pytest.mark.parametrize(("pattern", "reason"), [("*.jpg", "a regular expression"), ("/photo/", "/picture/ (3)")])
def test_useless_pattern_is_explained(run, command, pattern, reason):
    assert reason in run(command, f"--image-urls {pattern}", status=2)


@pytest.mark.parametrize("pattern", ["^/p/", r"/7$", "format=jpg", "cdn.example"])
def test_pattern_matches_the_path_or_the_whole_url(pattern):
    urls = UrlFilter(pattern)
    assert urls.admit("https://cdn.example/p/7?format=jpg")
    assert not urls.admit("/icon.png")


def test_a_few_skipped_urls_are_not_much():
    urls = UrlFilter("")
    for url in ["/a.jpg"] * 10 + ["/about"]:
        urls.admit(url)
    assert not urls.has_skipped_much


def test_full_table_still_finds_a_busy_prefix_that_comes_late():
    urls = UrlFilter("")
    for number in range(3 * PREFIXES_MAX):
        urls.admit(f"/{number}/")
        if number >= 2 * PREFIXES_MAX:
            urls.admit(f"/late\x1b/{number}")
    assert "Busiest prefixes: /late\\x1b/ (4,09" in urls.describe_skipped()
