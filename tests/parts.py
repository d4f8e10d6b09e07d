"""Divides the tests between `make test` (`--part first`) and `make test-rest` (`--part rest`).

A test's path decides its part, unless it has a marker: `smoke` moves it out of `SLOW_PATHS` into the first part, and
`slow` moves any other test into the rest.
"""

from __future__ import annotations

from itertools import groupby
from pathlib import Path

import pytest

SLOW_PATHS = (
    "tests/benchmarks",
    "tests/simulations",
    "tests/system",
    # The tools for tuning a model
    "tests/encoder/shortcuts",
    "tests/encoder/test_runtimes.py",
    "tests/encoder/test_weights.py",
    "tests/encoder/workbench",
)


def _mentions(path: Path, marker: str) -> bool:
    return f"mark.{marker}" in path.read_text(encoding="utf-8")


class Part:
    """A pytest plugin that leaves out the other part's tests, and does not import files that have only those."""

    def __init__(self, root: Path, is_first: bool) -> None:
        self._tests = root / "tests"
        self._slow = [root / path for path in SLOW_PATHS]
        self._is_first = is_first

    def _is_slow(self, path: Path) -> bool:
        return any(path.is_relative_to(slow) for slow in self._slow)

    def _is_ours(self, path: Path) -> bool:
        """Return whether this part has the unmarked tests of `path`."""
        return self._is_slow(path) != self._is_first

    def _choose_marker(self, path: Path) -> str:
        """Return the marker that moves a test of `path` to the other part."""
        return "smoke" if self._is_slow(path) else "slow"

    def _needs(self, path: Path) -> bool:
        if path.is_dir():
            return any(map(self._needs, path.rglob("test_*.py")))
        return path.match("test_*.py") and (self._is_ours(path) or _mentions(path, self._choose_marker(path)))

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Return None instead of False, which would overrule `--ignore`."""
        is_needed = collection_path.is_relative_to(self._tests) and self._needs(collection_path)
        return None if is_needed else True

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        kept = []
        deselected = []
        for path, group in groupby(items, lambda item: item.path):
            marker = self._choose_marker(path)
            is_ours = self._is_ours(path)
            for item in group:
                is_moved = item.get_closest_marker(marker) is not None
                if is_moved and not _mentions(path, marker):  # Neither part would run the test.
                    raise pytest.UsageError(
                        f"Write `pytest.mark.{marker}` in the file of {item.nodeid}, not in a helper."
                    )
                if is_ours != is_moved:
                    kept.append(item)
                else:
                    deselected.append(item)
        items[:] = kept
        config.hook.pytest_deselected(items=deselected)


def choose_part(config: pytest.Config) -> Part | None:
    """Return the part that `--part` names. A path, `-k`, `-m` or `--last-failed` selects from all tests instead."""
    has_own_selection = (
        config.option.file_or_dir
        or config.option.keyword
        or config.option.markexpr != "not soak"
        or config.getoption("lf", False)
    )
    if config.option.part is None or has_own_selection:
        return None
    return Part(config.rootpath, is_first=config.option.part == "first")
