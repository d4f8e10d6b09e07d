"""Plain-text tables for command output."""

from __future__ import annotations

from collections.abc import Sequence


def format_columns(rows: Sequence[Sequence[str]], *, numeric: bool = False) -> list[str]:
    """Return one line per row, with the cells padded into left-aligned columns.

    With `numeric`, every column but the first is right-aligned. Raises `ValueError` if the rows differ in length.
    """
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    specs = [f">{width}" if numeric and index else f"<{width}" for index, width in enumerate(widths)]
    return ["  ".join(map(format, row, specs)).rstrip() for row in rows]
