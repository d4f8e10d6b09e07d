"""Measures the CPU time and peak memory of reading a web server's log, on Linux.

    python -m benchmarks.simulator.log_reading [--lines 1000000] [--baseline DIRECTORY]

DIRECTORY holds another checkout, in a folder called edgecache. Each reading runs in a new process.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

IMAGES = 10_000
URLS = {
    "plain": "/media/{image}.jpg",
    "signed": "/media/{image}.jpg?expires={second}&key=shop&signature={nonce:040x}",
    "one-path": "/thumb.jpg?id={image}&expires={second}&signature={nonce:040x}",
    "cameras": "/{device}/latest.jpg",
    "mostly-pages": "/media/{image}.jpg",
    "unique": "/media/{second}.jpg",
}
READER = """
import pathlib, resource, sys, time
from edgecache.simulations.workloads.log import read_log
started = time.process_time()
images = len(read_log(pathlib.Path(sys.argv[1])).ids)
print(time.process_time() - started, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024, images)
"""


def write_log(path: Path, kind: str, lines: int) -> None:
    rng = random.Random(1)
    with path.open("w") as file:
        for second in range(lines):
            image = rng.randrange(IMAGES)
            device = rng.randrange(8)
            url = URLS[kind].format(image=image, device=device, second=second, nonce=rng.getrandbits(160))
            if kind == "mostly-pages" and second % 10:
                url = f"/pages/{image}.html"
            stamp = time.strftime("%d/%b/%Y:%H:%M:%S +0000", time.gmtime(1_798_000_000 + second))
            size = 40_000 + 7 * image
            file.write(f'10.0.0.{device} - - [{stamp}] "GET {url} HTTP/1.1" 200 {size} "-" "Mozilla/5.0"\n')


def measure(path: Path, directory: Path) -> str:
    """Return the table cells for reading `path` with the package in `directory`, or else the installed one."""
    output = subprocess.check_output([sys.executable, "-c", READER, str(path)], cwd=directory)
    cpu_s, peak_mib, images = map(float, output.split())
    return f"{images:,.0f} | {cpu_s:.1f} s | {peak_mib:.0f} MiB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--lines", type=int, default=1_000_000)
    parser.add_argument("--kinds", nargs="+", choices=URLS, default=list(URLS))
    parser.add_argument("--baseline", type=Path, metavar="DIRECTORY")
    options = parser.parse_args()
    if options.baseline and not (options.baseline / "edgecache" / "__init__.py").exists():
        parser.error(f"{options.baseline} has no checkout called edgecache")
    print("| URLs | Code | Images | CPU time | Peak memory |\n|---|---|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "access.log")
        for kind in options.kinds:
            write_log(path, kind, options.lines)
            if options.baseline:
                print(f"| {kind} | baseline | {measure(path, options.baseline)} |")
            print(f"| {kind} | current | {measure(path, path.parent)} |", flush=True)


if __name__ == "__main__":
    main()
