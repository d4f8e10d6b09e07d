"""Divides the tests between `make test` (`--part first`) and `make test-rest` (`--part rest`).

The first part has every test outside `SLOW_DIRECTORIES`, and those inside that have the `smoke` marker.
"""

from __future__ import annotations

from pathlib import Path

import pytest

SLOW_DIRECTORIES = ("tests/simulations", "tests/system")


def _mentions_smoke(path: Path) -> bool:
    return "mark.smoke" in path.read_text(encoding="utf-8")


class Part:
    """A pytest plugin that leaves out the other part's tests, and does not import files that have only those."""

    def __init__(self, root: Path, is_first: bool) -> None:
        self._slow = [root / directory for directory in SLOW_DIRECTORIES]
        self._is_first = is_first

    def _is_slow(self, path: Path) -> bool:
        return any(path.is_relative_to(slow) for slow in self._slow)

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Return None instead of False, which would overrule `--ignore`."""
        if self._is_first:
            is_slow_file = collection_path.match("test_*.py") and self._is_slow(collection_path)
            is_needed = not is_slow_file or _mentions_smoke(collection_path)
        else:
            is_needed = self._is_slow(collection_path) or any(collection_path in slow.parents for slow in self._slow)
        return None if is_needed else True

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        kept = []
        deselected = []
        for item in items:
            is_first = not self._is_slow(item.path) or item.get_closest_marker("smoke") is not None
            if is_first == self._is_first:
                kept.append(item)
            else:
                deselected.append(item)
        items[:] = kept
        config.hook.pytest_deselected(items=deselected)

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        """Refuse a marker that the first part would not find, since neither part would then run the test."""
        if item.get_closest_marker("smoke") and not _mentions_smoke(item.path):
            raise pytest.UsageError(f"Write `pytest.mark.smoke` in the file of {item.nodeid}, not in a helper.")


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
