"""The published tables that have a column per CPU. A run replaces only the column of its own machine."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Mapping, Sequence
from importlib.metadata import version
from pathlib import Path

from edgecache import __version__
from edgecache.common.system import cpu_count
from edgecache.encoder.native.kernels import choose_kernel

from . import report

ROOT = Path(__file__).parents[2]
DOCUMENT = ROOT / "docs" / "benchmarks.md"
FURTHER = ROOT / "benchmarks" / "README.md"
UNMEASURED = "Not measured"

Column = Mapping[str, str]
"""One machine's cells, by the labels of their rows."""


def publish(writer: str, title: str, figures: Column, packages: Sequence[str], *, is_written: bool) -> None:
    """Print this machine's figures with their provenance. If `is_written`, put them in the table of `writer`."""
    column = {
        **figures,
        "Kernel and release": f"`{choose_kernel()}`, {name_release()} on {time.strftime('%Y-%m-%d', time.gmtime())}",
    }
    if packages:
        column["Libraries"] = ", ".join(f"{name} {version(name)}" for name in packages)
    machine = f"{report.processor()}, {cpu_count()} cores"
    print(report.Table(title, ["", machine], list(column.items())).markdown())
    if is_written:
        is_further = f"written by `{writer}`" in FURTHER.read_text(encoding="utf-8")
        write_column(FURTHER if is_further else DOCUMENT, writer, title, machine, column)


def name_release() -> str:
    """Return the version, or the commit if the changelog has unreleased changes."""
    if "\n## Unreleased\n" not in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"):
        return __version__
    commit = subprocess.check_output(["git", "rev-parse", "--short=7", "HEAD"], cwd=ROOT, text=True)
    return f"commit {commit.strip()}"


def read_columns(path: Path, writer: str) -> dict[str, Column]:
    """Return the table of the command `writer`, by machine."""
    rows = []
    for line in report.split_document(path, writer)[1].splitlines():
        if line.startswith("|"):
            rows.append([cell.strip() for cell in line.split("|")[1:-1]])
    if not rows:
        return {}
    headings, _, *body = rows
    return {machine: {row[0]: row[index] for row in body} for index, machine in enumerate(headings[1:], 1)}


def write_column(path: Path, writer: str, title: str, machine: str, column: Column) -> None:
    """Add or replace the column of `machine`. Other machines keep all their figures, even in rows that it lacks."""
    published = read_columns(path, writer)
    columns = published | {machine: column}
    rows = []
    for label in merge_labels(list(next(iter(published.values()), ())), list(column)):
        cells = [one.get(label, UNMEASURED) for one in columns.values()]
        if set(cells) != {UNMEASURED}:
            rows.append([label, *cells])
    report.write(path, [report.Table(title, ["", *columns], rows).markdown()], writer)


def merge_labels(published: Sequence[str], measured: Sequence[str]) -> list[str]:
    """Keep the published order of rows, and insert each new label after the one that precedes it in `measured`."""
    labels, position = list(published), 0
    for label in measured:
        if label not in labels:
            labels.insert(position, label)
        position = labels.index(label) + 1
    return labels
