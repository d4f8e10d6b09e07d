"""Runs ordinary jobs on a release and on the working tree, and exits with 1 if a count has become worse."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from . import accepted, releases
from .counts import UNFINISHED, Counts, confirm, find_worse, list_names
from .jobs import JOBS

JOB_TIMEOUT_S = 900.0
PARALLEL_JOBS = 2  # A job spends most of its time waiting for its nodes to fall quiet.


@dataclass(frozen=True, slots=True)
class Comparison:
    """The counts of one job on the base and on the new side, for each time that it ran."""

    runs: list[tuple[Counts, Counts]]
    regressions: set[str]
    reasons: Mapping[str, str]

    def format_rows(self) -> list[str]:
        rows = []
        for number, (base, new) in enumerate(self.runs):
            worse = find_worse(base, new)
            if number:
                rows.append("  Repeated:")
            for name in list_names(base, new):
                verdict = self._describe(name) if name in worse else ""
                rows.append(f"  {name:<26}{_format(base, name):>14}{_format(new, name):>14}  {verdict}".rstrip())
        return rows

    def _describe(self, name: str) -> str:
        if name in self.reasons:
            return f"accepted: {self.reasons[name]}"
        return "WORSE" if name in self.regressions else "worse in only one of two runs"


def _format(counts: Counts, name: str) -> str:
    return f"{round(counts[name], 1):g}" if name in counts else "-"


def compare(measure: Callable[[], tuple[Counts, Counts]], reasons: Mapping[str, str]) -> Comparison:
    """Measure both sides, and repeat that if a count is worse without one of the `reasons`."""
    runs = [measure()]
    regressions = find_worse(*runs[0]) - reasons.keys()
    if regressions:
        runs.append(measure())
        regressions = confirm(regressions, find_worse(*runs[1]) - reasons.keys())
    return Comparison(runs, regressions, reasons)


def measure_both(job: str, pythons: tuple[Path, Path]) -> tuple[Counts, Counts]:
    """Run `job` on both sides at once, so that they meet the same load."""
    with ThreadPoolExecutor() as pool:
        base, new = pool.map(partial(measure, job), pythons)
    return base, new


def measure(job: str, python: Path) -> Counts:
    """Run `job` with the edgecache that is installed for `python`, apart from the user's settings and nodes."""
    ignored = "EDGECACHE_", "XDG_", "PYTHONPATH"
    environment = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
    with tempfile.TemporaryDirectory(prefix="compare-") as directory:
        environment |= {"HOME": directory, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        command = [python, "-m", "benchmarks.compare.jobs", job, directory]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(command, cwd=releases.ROOT, env=environment, text=True, **pipes) as process:
            try:
                output, errors = process.communicate(timeout=JOB_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.terminate()  # The job stops its nodes, and prints where it was waiting.
                output, errors = process.communicate()
            else:
                if process.returncode == -signal.SIGINT:
                    raise KeyboardInterrupt
    if process.returncode:
        print(f"{job} did not finish with {python}:\n{errors}", file=sys.stderr)
        return {UNFINISHED: 1}
    return json.loads(output)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make compare", description=__doc__)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"any of {', '.join(JOBS)} (default: all)")
    parser.add_argument("--base", default=releases.LAST_RELEASE, help="a version or commit (default: %(default)s)")
    parser.add_argument("--new", help="a version or commit to measure instead of the working tree")
    options = parser.parse_args()
    jobs = options.jobs or list(JOBS)
    for job in jobs:
        if job not in JOBS:
            parser.error(f"There is no job {job!r}. Choose from {', '.join(JOBS)}.")
    try:
        base = releases.find_commit(options.base)
        new = options.new and releases.find_commit(options.new)
    except ValueError as error:
        parser.error(str(error))
    pythons = releases.install(base), releases.install(new) if new else Path(sys.executable)

    def compare_job(job: str) -> Comparison:
        reasons = {name: reason for (each, name), reason in accepted.REASONS.items() if each == job}
        return compare(partial(measure_both, job, pythons), {} if new else reasons)

    print(f"Comparing {options.new or 'the working tree'} with {options.base}. A job takes about a minute.", flush=True)
    regressions = []
    with ThreadPoolExecutor(PARALLEL_JOBS) as pool:
        for job, comparison in zip(jobs, pool.map(compare_job, jobs), strict=True):
            heading = f"\n{job:<28}{options.base[:12]:>14}{(options.new or 'working tree')[:12]:>14}"
            print(heading, *comparison.format_rows(), sep="\n", flush=True)
            regressions += [f"  {job}, {name}" for name in sorted(comparison.regressions)]
    if regressions:
        print(f"\nWorse than {options.base}:", *regressions, sep="\n")
        print("Fix each, or give the reason for accepting it in benchmarks/compare/accepted.py.")
        return 1
    print(f"\nNo regression against {options.base} in {len(jobs)} of {len(JOBS)} jobs.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
