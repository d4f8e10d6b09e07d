"""Measures the CPU time of a memory hit from a shell script, with `edgecache get` and with curl.

    python -m benchmarks.jobs.commands [--rounds N] [--compare PROGRAM]

`--compare` adds the `edgecache` command of another installation, which should have the same Python and dependencies.
The commands take turns. Their times include starting and exiting, but not the node's work.
"""

from __future__ import annotations

import argparse
import os
import resource
import shutil
import subprocess
import sys
import tempfile
from hashlib import sha256
from pathlib import Path
from statistics import median

import numpy as np
from edgecache import SyncClient
from safetensors.numpy import load_file

from benchmarks.support import checks, report, servers

SHAPE = (257, 384)
MANY = 100
ENCODER, VERSION = "mine", "1"
# With more threads, OpenBLAS would spin after its import, which would flatter `edgecache get`.
IMPORTS = "import os; os.environ.update(OPENBLAS_NUM_THREADS=str(1)); import aiohttp, numpy"


def build_environment(bytecode: Path) -> dict[str, str]:
    """Return a user's environment: no tuning of threads, and bytecode for every installation, as pip would compile."""
    ignored = ("OPENBLAS_", "OMP_", "EDGECACHE_", "PYTHONDONTWRITEBYTECODE")
    variables = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
    return variables | {"PYTHONPYCACHEPREFIX": str(bytecode)}


def measure_cpu_s(command: list[str], expected: dict[str, np.ndarray], environment: dict[str, str]) -> float:
    """Return the CPU time of `command`, which must save the `expected` features in the file that it names last."""
    with tempfile.TemporaryDirectory() as directory:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run(command, cwd=directory, env=environment, stdout=subprocess.DEVNULL, check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        output = Path(directory, command[-1])
        for digest, features in expected.items():
            checks.check_features(np.load(output) if output.suffix == ".npy" else load_file(output)[digest], features)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=21, help="runs of each command (default: 21)")
    parser.add_argument("--compare", type=Path, metavar="PROGRAM", help="the edgecache command of another installation")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds {options.rounds}: expected at least 1")
    if shutil.which("curl") is None:
        parser.error("curl is not installed")

    generator = np.random.default_rng(0)
    entries = {sha256(bytes([n])).hexdigest(): generator.standard_normal(SHAPE, np.float32) for n in range(MANY)}
    digest = next(iter(entries))
    one = {digest: entries[digest]}
    program = str(Path(sys.executable).with_name("edgecache"))

    with servers.node() as node, tempfile.TemporaryDirectory() as bytecode:
        url = "http://{}:{}".format(*node.http)
        with SyncClient(url, encoder=ENCODER, version=VERSION) as cache:
            for name, features in entries.items():
                cache.put(name, features)
        get = ["get", "--url", url, "--encoder", ENCODER, "--version", VERSION]
        entry_url = f"{url}/v1/features/{digest}?encoder={ENCODER}&version={VERSION}"
        jobs = {
            "`edgecache get`, one hash": ([program, *get, digest, "-o", "features.npy"], one),
            f"`edgecache get`, {MANY} hashes": ([program, *get, *entries, "-o", "features.safetensors"], entries),
            "curl, one hash": (["curl", "-fsS", "--noproxy", "*", entry_url, "-o", "features.npy"], one),
            "Python, to import aiohttp and numpy": ([sys.executable, "-c", IMPORTS], {}),
        }
        if options.compare:
            other = str(options.compare.absolute())
            jobs["The other installation, one hash"] = ([other, *get, digest, "-o", "features.npy"], one)
        environment = build_environment(Path(bytecode))
        for command, expected in jobs.values():  # This compiles the bytecode.
            measure_cpu_s(command, expected, environment)
        times_s = {name: [] for name in jobs}
        for _ in range(options.rounds):
            for name, (command, expected) in jobs.items():
                times_s[name].append(measure_cpu_s(command, expected, environment))

    title = f"Median CPU time of a command whose features of {SHAPE[0]} × {SHAPE[1]} are in the node's memory"
    rows = [[name, report.seconds(median(times))] for name, times in times_s.items()]
    print(report.Table(title, ["Command", "CPU time"], rows).markdown())
    if options.compare:
        ours_s, *_, others_s = times_s.values()
        ratio = 1 / report.compute_speedup(ours_s, others_s)
        print(f"One hash takes {ratio:.0%} of the other installation's CPU time.")


if __name__ == "__main__":
    main()
