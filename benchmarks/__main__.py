"""Compares each operation of a lone node with Redis and diskcache, and writes the tables into benchmarks/README.md."""

from __future__ import annotations

import argparse
import shlex
import sys
import time
from pathlib import Path

from benchmarks.node import operations
from benchmarks.support import images, report, servers

DOCUMENT = Path(__file__).with_name("README.md")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    add = parser.add_argument
    add("--images", type=Path, default=images.BUNDLED, metavar="DIRECTORY", help="photographs (default: the bundled)")
    add("--print", action="store_true", help="write nothing")
    options = parser.parse_args()
    if not servers.is_installed("redis-server"):
        parser.error("redis-server is not installed: there is nothing to compare with")
    command = f"make bench ARGS='{shlex.join(sys.argv[1:])}'" if sys.argv[1:] else "make bench"
    sections = [
        report.provenance(command, time.strftime("%Y-%m-%d", time.gmtime()), servers.versions()),
        *(table.markdown() for table in operations.compare(options.images)),
    ]
    print(*sections, sep="\n")
    if not options.print:
        report.write(DOCUMENT, sections)


if __name__ == "__main__":
    main()
