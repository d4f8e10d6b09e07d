"""Runs ordinary jobs on a release and on the working tree, and exits with 1 if a count has become worse."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from . import accepted, releases
from .counts import (
    UNFINISHED,
    WRONG,
    Accepted,
    Counts,
    confirm,
    find_too_small,
    find_unaccepted,
    find_worse,
    list_names,
)
from .jobs import JOBS, Job
from .namespaces import can_limit_links

JOB_TIMEOUT_S = 900.0
PARALLEL_JOBS = 4  # A job spends most of its time waiting for its nodes to fall quiet.


@dataclass(frozen=True, slots=True)
class Comparison:
    """The counts of one job on the base and on the new side, for each time that it ran."""

    runs: list[tuple[Counts, Counts]]
    regressions: set[str]
    reasons: Mapping[str, Accepted]

    def format_rows(self) -> list[str]:
        rows = []
        for number, (base, new) in enumerate(self.runs):
            worse = find_worse(base, new)
            if number:
                rows.append("  Repeated:")
            for name in list_names(base, new):
                verdict = self._describe(name, base, new) if name in worse else ""
                rows.append(f"  {name:<32}{_format(base, name):>14}{_format(new, name):>14}  {verdict}".rstrip())
        return rows

    def _describe(self, name: str, base: Counts, new: Counts) -> str:
        if name not in find_unaccepted(base, new, self.reasons):
            return f"accepted up to {self.reasons[name].ceiling:g} worse: {self.reasons[name].reason}"
        if name == WRONG:
            return "WRONG"
        return "WORSE" if name in self.regressions else "worse in only one of two runs"


def _format(counts: Counts, name: str) -> str:
    return f"{round(counts[name], 1):g}" if name in counts else "-"


def compare(measure: Callable[[], tuple[Counts, Counts]], reasons: Mapping[str, Accepted]) -> Comparison:
    """Measure both sides, and repeat that if a count is worse without one of the `reasons`."""
    runs = [measure()]
    regressions = find_unaccepted(*runs[0], reasons)
    if regressions - {WRONG}:
        runs.append(measure())
        regressions = confirm(regressions, find_unaccepted(*runs[1], reasons))
    return Comparison(runs, regressions, reasons)


def explain_skip(job: Job, oldest: str) -> str | None:
    """Return why `job` cannot run here if the older side has the version `oldest`, or None."""
    if releases.parse_version(oldest) < releases.parse_version(job.since):
        return f"it needs a feature of {job.since}, which {oldest} lacks"
    if job.limits_links and not can_limit_links():
        return "it needs root and the tc command, to limit links in network namespaces"
    return None


def compare_all(jobs: Sequence[str], compare_job: Callable[[str], Comparison]) -> Iterator[tuple[str, Comparison]]:
    """Run a few `jobs` at a time. Those that limit links measure time, so each of them runs alone afterward."""
    parallel = [job for job in jobs if not JOBS[job].limits_links]
    with ThreadPoolExecutor(PARALLEL_JOBS) as pool:
        yield from zip(parallel, pool.map(compare_job, parallel), strict=True)
    for job in jobs:
        if job not in parallel:
            yield job, compare_job(job)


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

    print(
        f"Comparing {options.new or 'the working tree'} with {options.base}. A job takes up to 4 minutes.", flush=True
    )
    oldest = min(map(releases.read_version, pythons), key=releases.parse_version)
    runnable = []
    for job in jobs:
        reason = explain_skip(JOBS[job], oldest)
        if reason is None:
            runnable.append(job)
        else:
            print(f"Skipping {job}: {reason}.", flush=True)
    regressions = []
    too_small = []
    for job, comparison in compare_all(runnable, compare_job):
        heading = f"\n{job:<34}{options.base[:12]:>14}{(options.new or 'working tree')[:12]:>14}"
        print(heading, *comparison.format_rows(), sep="\n", flush=True)
        regressions += [f"  {job}, {name}" for name in sorted(comparison.regressions)]
        too_small += [
            f"  {job}, {name}" for name in sorted(find_too_small(*comparison.runs[-1], JOBS[job].main_counts))
        ]
    if too_small:
        print("\nToo small to show a change of a quarter:", *too_small, sep="\n")
        print("Enlarge each job in benchmarks/compare/jobs.py.")
    if regressions:
        print(f"\nWrong, or worse than {options.base}:", *regressions, sep="\n")
        print("Fix each. To accept a worse count, give its reason and ceiling in benchmarks/compare/accepted.py.")
    if regressions or too_small:
        return 1
    print(f"\nNo regression against {options.base} in {len(runnable)} of {len(JOBS)} jobs.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
