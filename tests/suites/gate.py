"""Runs test suites plainly, and then under `edgecache run` with a cold and a warm cache. They must not differ.

Start it with `make test-suites`, which installs what the suites need. Other options, such as -k, go to pytest.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import os
import pickle
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.suites.records import Record, find_difference
from tests.system.nodes import CLIENT, Nodes

SUITES = {"transformers": "transformers_mixin.py", "idioms": "idioms.py", "programs": "programs.py"}


def download_transformers(directory: Path) -> Path:
    """Return the source distribution of the installed transformers. Unlike the wheel, it includes the common tests."""
    version = importlib.metadata.version("transformers")
    archive = directory / f"transformers-{version}.tar.gz"
    if not archive.exists():
        options = ["--quiet", "--no-deps", "--no-build-isolation", "--no-binary", "transformers", "--dest", directory]
        subprocess.run([sys.executable, "-m", "pip", "download", *options, f"transformers=={version}"], check=True)
    return archive


def run_pass(suite: str, log: Path, options: list[str], url: str | None = None) -> dict[str, Record]:
    """Run a suite in a new process, under `edgecache run` if there is a `url`, and return the record of each test."""
    path = log.with_suffix(".pickle")
    path.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", Path(__file__).with_name(SUITES[suite]), f"--records={path}"]
    command += ["-q", "--tb=short", "--assert=plain", "--noconftest", "-c", os.devnull, "--rootdir=."]
    command += [f"--confcutdir={Path(__file__).parent}"]  # The name of the clone may not be a valid package name.
    command += ["-p", "tests.suites.plugin", "-p", "no:cacheprovider", *options]
    if url is not None:
        command = [sys.executable, "-c", CLIENT, "run", "--url", url, *command]
    variables = {
        "EDGECACHE_TRUST_TIMESTAMPS": "0",  # Leaves the developer's table of digests alone.
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTHONHASHSEED": "0",
        "RUN_SLOW": "0",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "OPENVINO_TELEMETRY_OPTOUT": "1",
        "ORT_DISABLE_TELEMETRY": "1",
        "YOLO_AUTOINSTALL": "false",
        "YOLO_CONFIG_DIR": str(log.parent),
        "YOLO_OFFLINE": "true",  # ultralytics then sends no events and looks for no update.
    }
    with log.open("w") as file:
        status = subprocess.call(command, env=os.environ | variables, stdout=file, stderr=file)
    if status not in (0, 1) or not path.exists():
        raise SystemExit(f"pytest ended with status {status}; see {log}")
    records = pickle.loads(path.read_bytes())  # noqa: S301
    path.unlink()
    print(f"{log.stem}: {summarize(list(records.values()))}", flush=True)
    return records


def summarize(records: list[Record]) -> str:
    counts = Counter(record.outcome for record in records)
    for record in records:
        counts.update(outputs=len(record.outputs), hits=record.hits, misses=record.misses)
    return ", ".join(f"{count:,} {label}" for label, count in counts.items())


def check_suite(suite: str, directory: Path, options: list[str], url: str) -> list[str]:
    """Return the faults that a suite reveals."""
    plain = run_pass(suite, directory / f"{suite}-plain.log", options)
    faults = []
    if suite != "transformers":  # Some of its tests do not apply to every model, and only have to fail alike.
        faults += [f"{test} (plain): {record.error}" for test, record in plain.items() if record.outcome != "passed"]
    if not any(record.outputs for record in plain.values()):
        faults.append(f"{suite}: no output was recorded")
    for name in "cold", "warm":
        cached = run_pass(suite, directory / f"{suite}-{name}.log", options, url)
        for test, expected in plain.items():
            if difference := find_difference(expected, cached.get(test, Record("not run"))):
                faults.append(f"{test} ({name}): {difference}")
    hits: Counter[str] = Counter()
    for test, record in cached.items():
        hits[test.partition("::")[0]] += record.hits
        if suite == "programs" and record.misses:
            faults.append(f"{test}: the warm pass had {record.misses} misses")
    return faults + [f"{group}: the warm pass had no hit" for group, count in hits.items() if not count]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="where to keep the download and the logs")
    parser.add_argument("--suite", choices=SUITES, action="append", help="run only this suite")
    arguments, options = parser.parse_known_args()
    directory = arguments.directory.resolve()
    directory.mkdir(parents=True, exist_ok=True)
    suites = arguments.suite or SUITES
    if "transformers" in suites:
        os.environ["TESTS_TRANSFORMERS_SOURCE"] = str(download_transformers(directory))
    faults = []
    for suite in suites:
        # Each suite gets its own node, because together they have more models than a cluster accepts.
        with tempfile.TemporaryDirectory() as data:
            nodes = Nodes(Path(data))
            try:
                node = nodes.start("--no-encoder", "--no-mdns", "--peer-listen", "127.0.0.1:0", "--memory", "1GiB")
                faults += check_suite(suite, directory, options, node.url)
            finally:
                nodes.kill_all()
    print(*faults, f"{len(faults)} faults; the logs are in {directory}", sep="\n")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
