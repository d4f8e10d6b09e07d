"""Measures whole jobs in wall time, each beside its alternatives in the same run. Writes benchmarks/README.md.

    python -m benchmarks.jobs.repeated [--quick] [--print]

Run it on an idle machine.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

from benchmarks.support import report

from . import files

DOCUMENT = Path(__file__).parents[1] / "README.md"
WRITER = "python -m benchmarks.jobs.repeated"
HEADINGS = ("Job", "edgecache", "Alternative", "Its result", "edgecache ÷ alternative")
PACKAGES = ("numpy", "Pillow", "joblib")


def main() -> None:
    parser = argparse.ArgumentParser(prog=WRITER, description=__doc__)
    report.add_output_options(parser)
    options = parser.parse_args()
    print(f"load when it started: {os.getloadavg()[0]:.1f}", flush=True)
    sizes = {"photos": 20, "rounds": 1} if options.quick else {}
    rows = files.measure(**sizes)
    date = time.strftime("%Y-%m-%d", time.gmtime())
    table = report.Table("Whole jobs, in wall time unless stated otherwise", HEADINGS, rows)
    sections = [report.provenance(WRITER, date, {}, PACKAGES), table.markdown()]
    print(*sections, sep="\n")
    if report.is_written(options):
        report.write(DOCUMENT, sections, WRITER)


if __name__ == "__main__":
    main()
