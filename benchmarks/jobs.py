"""Measures whole jobs in wall time, each beside its alternatives in the same run. Writes docs/benchmarks.md.

    python -m benchmarks.jobs [--quick] [--print] [--clip CLIP] [JOB ...]

Run it on an idle machine. The first run also downloads the models.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

from . import jobs_files, jobs_texts, report

DOCUMENT = Path(__file__).parents[1] / "docs" / "benchmarks.md"
WRITER = "python -m benchmarks.jobs"
HEADINGS = ("Job", "edgecache", "Alternative", "Its result", "edgecache ÷ alternative")
PACKAGES = ("numpy", "Pillow", "torch", "transformers", "joblib")

JOBS = {"texts": jobs_texts.measure, "files": jobs_files.measure}
QUICK_ARGUMENTS = {
    "texts": {"count": 2, "rounds": 1},
    "files": {"photos": 20, "rounds": 1},
}


def main() -> None:
    parser = argparse.ArgumentParser(prog=WRITER, description=__doc__)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"{', '.join(JOBS)} (default: all, and write the page)")
    parser.add_argument("--quick", action="store_true", help="only check that the jobs run, and write nothing")
    parser.add_argument("--print", action="store_true", help="write nothing")
    parser.add_argument("--clip", default=jobs_files.CLIP, help="a fixed camera's video (default: an animation)")
    options = parser.parse_args()
    if unknown := set(options.jobs) - set(JOBS):
        parser.error(f"no job {min(unknown)!r}; expected {', '.join(JOBS)}")
    print(f"load when it started: {os.getloadavg()[0]:.1f}", flush=True)
    rows = []
    for name in options.jobs or JOBS:
        print(f"measuring {name} ...", flush=True)
        arguments = QUICK_ARGUMENTS.get(name, {}) if options.quick else {}
        if name == "files":
            arguments = {**arguments, "clip": options.clip}
        rows += JOBS[name](**arguments)
    date = time.strftime("%Y-%m-%d", time.gmtime())
    table = report.Table("Whole jobs, in wall time unless stated otherwise", HEADINGS, rows)
    sections = [report.provenance(WRITER, date, {}, PACKAGES), table.markdown()]
    print(*sections, sep="\n")
    if not (options.print or options.quick or options.jobs):
        report.write(DOCUMENT, sections, WRITER)


if __name__ == "__main__":
    main()
