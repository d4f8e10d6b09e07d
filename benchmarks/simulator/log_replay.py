"""Measures how the run time of `edgecache-sim cluster` grows with the length of a log.

    python -m benchmarks.simulator.log_replay [--days 1 10] [--devices 2]

Each log is written from the kiosk workload, and replayed with all four setups.
"""

from __future__ import annotations

import argparse
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from edgecache.simulations.workloads.kiosks import Kiosks

SIMULATOR = "import sys; from edgecache.simulations.start import main; sys.exit(main())"


def write_log(path: Path, devices: int, days: float, per_hour: float) -> int:
    """Write a request log and return the number of requests."""
    requests = Kiosks(per_hour=per_hour).requests(devices, 24 * days, np.random.default_rng(1))
    rows = zip(requests.times, requests.devices, requests.images, strict=True)
    path.write_text("time_s,device,image\n" + "".join("{:.2f},kiosk-{},{}.jpg\n".format(*row) for row in rows))
    return len(requests)


def replay(path: Path) -> float:
    """Simulate a log and return the CPU time in seconds, including that of worker processes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-c", SIMULATOR, "cluster", "--workload", str(path), "--memory", "32MiB"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--days", type=float, nargs="+", default=[1, 10])
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--per-hour", type=float, default=20.0, help="requests per device")
    options = parser.parse_args()
    print("| Days | Devices | Requests | Elapsed | CPU time | CPU time per day |\n|--:|--:|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as directory:
        for days in options.days:
            path = Path(directory, "log.csv")
            count = write_log(path, options.devices, days, options.per_hour)
            started = time.perf_counter()
            cpu_s = replay(path)
            times = " | ".join(f"{seconds:.0f} s" for seconds in (time.perf_counter() - started, cpu_s, cpu_s / days))
            print(f"| {days:g} | {options.devices} | {count:,} | {times} |", flush=True)


if __name__ == "__main__":
    main()
