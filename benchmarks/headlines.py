"""Rewrites the README's figures as ranges over the CPUs in docs/benchmarks.md. It measures nothing.

python -m benchmarks.headlines
"""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

from .cpu_tables import DOCUMENT, ROOT, UNMEASURED, read_columns

README = ROOT / "README.md"


def quote_range(document: Path, command: str, label: str, unit: str) -> str:
    """Return the range of the figures in a row that end in `unit`."""
    figures = set()
    for column in read_columns(document, f"python -m benchmarks.{command}").values():
        if column[label] != UNMEASURED:
            figures.add(re.search(rf"([\d.]+){re.escape(unit)}", column[label].replace(",", ""))[1])
    low, high = min(figures, key=float), max(figures, key=float)
    return f"{low}{unit}" if low == high else f"{low} to {high}{unit}"


def update_rows(readme: str) -> str:
    """Return `readme` with current figures in the rows whose first cell links to a table with a column per CPU."""
    forward = partial(quote_range, DOCUMENT, "vit_runtime --preset dinov2-small")
    indexing = partial(quote_range, DOCUMENT, "jobs_indexing")
    vlm = partial(quote_range, DOCUMENT, "vlm")
    cosine = forward("**edgecache preset**", ")").removesuffix(")")
    rows = {
        "encoders": (
            f"{forward('**edgecache preset**', ' ms')}, at a cosine of {cosine} to float32",
            f"{forward('ONNX Runtime float32', '×')} the speed of ONNX Runtime in float32, and "
            f"{forward('ONNX Runtime dynamic INT8', '×')} that of its less accurate INT8",
        ),
        "indexing": (
            indexing("**12-megapixel JPEGs**", " ms"),
            f"{indexing('12-megapixel JPEGs, float32 script', '×')} the speed of an ONNX Runtime script that stores "
            f"nothing, or {indexing('12-megapixel JPEGs, INT8 script', '×')} if the script uses INT8",
        ),
        "a-new-photograph-in-a-vlm": (
            f"{vlm('**13 tiles, native**', ' s')} for a new photograph, "
            f"then {vlm('13 tiles, second device', ' s')} on a second device",
            f"{vlm('13 tiles, transformers', '×')} the speed of transformers for a new photograph, or "
            f"{vlm('One tile, transformers', '×')} with one tile instead of 13",
        ),
    }
    for anchor, (ours, comparison) in rows.items():
        row = rf"^(\|[^|\n]*benchmarks\.md#{anchor}\)[^|\n]*\|).*$"
        readme, count = re.subn(row, rf"\1 {ours} | {comparison} |", readme, flags=re.M)
        assert count == 1, f"the README has {count} rows that link to #{anchor}, expected 1"
    return readme


if __name__ == "__main__":
    README.write_text(update_rows(README.read_text(encoding="utf-8")), encoding="utf-8")
