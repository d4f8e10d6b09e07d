"""Measures the time and peak memory of `edgecache import`, `ls` and `export` on one node.

    python -m benchmarks.storage.exports 100000 1000000
    python -m benchmarks.storage.exports --questions 400000

With `--questions`, it measures the CPU time that three nodes spend on short digests, listings and searches instead.

The entries are random vectors of shape (1, 768), and every tenth has a label. A million need 7 GB in the temporary
directory. The page cache is not dropped.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil
from edgecache.cli.exports.packs import open_pack_export
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey, digest_of
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel

from benchmarks.support.report import processor
from tests.system.nodes import Nodes

from .capacity import ENCODER, Run, digest, polls

HEADINGS = "Command", "Entries", "Time", "Command's peak RSS", "Node's peak RSS", "Node's longest stall"
QUESTION_HEADINGS = "Command", "Entries", "Time", "CPU time of three nodes"
MEMBER_FLAGS = "--memory", "128MiB", "--disk", "4GiB", "--no-encoder", "--no-mdns", "--peer-listen", "127.0.0.1:0"
IDLE_CPU_S = 0.05  # Between two polls.
# The high-water mark in /proc starts afresh at exec, whereas `ru_maxrss` inherits the parent's.
CLIENT = """
import sys
from edgecache.cli.main import main
status = main()
print(open("/proc/self/status").read().split("VmHWM:")[1].split()[0], file=sys.stderr)
sys.exit(status)
"""


def write_source(directory, count):
    encoder, rng = EncoderIdentity.declared(ENCODER, "1"), np.random.default_rng(0)
    with open_pack_export(directory, filters={}) as export:
        for number in range(count):
            key = SearchableKey(digest_of(b"%d" % number), encoder)
            features = payloads.encode(rng.standard_normal((1, 768), np.float32), key)
            label = ImageLabel(f"photos/{number}.jpg", "", 1.7e9 + number, 1.7e9 + number)
            export.add(None, features, None if number % 10 else pack_record(features, [label]))
        export.finish(1, "")


def measure(directory, count):
    """Print a row for each command, checking that it covered every entry."""
    write_source(directory / "source", count)
    run = Run(directory, count)
    with run.node() as cache:
        url, (node,) = cache.cluster()["node"]["http"], psutil.Process().children()
        status = Path(f"/proc/{node.pid}")
        for name, command, expected in (
            ("`import`", "import source", f"imported {count:,} of"),
            ("`import` again", "import source", f"{count:,} already cached"),
            ("`ls`", "ls", f"{count:,} entries"),
            ("`export` to packs", "export packs", f"exported {count:,} "),
            ("`export` to Parquet", "export vectors.parquet", f"exported {count:,} "),
            ("`export` to npz", "export vectors.npz", f"exported {count:,} "),
        ):
            (status / "clear_refs").write_text("5")  # Resets the peak.
            run.gaps[0] = run.gaps[1] = 0.0
            started = time.monotonic()
            result = subprocess.run(
                [sys.executable, "-c", CLIENT, *command.split()],
                cwd=directory, env=os.environ | {"EDGECACHE_URL": url}, text=True, check=False,
                stdout=subprocess.DEVNULL if command == "ls" else subprocess.PIPE, stderr=subprocess.PIPE,
            )  # fmt: skip
            elapsed_s, output = time.monotonic() - started, f"{result.stdout}{result.stderr}"
            assert result.returncode == 0, output
            assert expected in output, output
            node_kib = int((status / "status").read_text().split("VmHWM:")[1].split()[0])
            sizes = (f"{kib / 1024:.0f} MiB" for kib in (int(output.split()[-1]), node_kib))
            cells = name, f"{count:,}", f"{elapsed_s:.1f} s", *sizes, f"{1e3 * run.gaps[0]:.0f} ms"
            print("|", " | ".join(cells), "|", flush=True)
            for path in directory.glob("vectors.*"):
                path.unlink()


def measure_questions(directory, count):
    """Print a row for each command on a cluster of three nodes, checking that it succeeded."""
    write_source(directory / "source", count)
    nodes = Nodes(directory)
    try:
        first = nodes.start(*MEMBER_FLAGS)
        members = [first, *(nodes.start(*MEMBER_FLAGS, "--seed", first.peer) for _ in range(2))]
        for member in members:
            member.until_members(3)

        def run(command):
            program = [sys.executable, "-c", CLIENT, *command.split(), "--url", first.url]
            result = subprocess.run(program, cwd=directory, capture_output=True, text=True, check=False)
            assert result.returncode == 0, result.stderr

        def cpu_s():
            return sum(sum(psutil.Process(member.process.pid).cpu_times()[:2]) for member in members)

        run("import source")
        shorts = [digest(number)[:12] for number in range(min(count, 1000))]
        for name, command in (
            ("`get` by whole digest", f"get {digest(0)}"),
            ("`get` by short digest", f"get {shorts[0]}"),
            (f"`get` by {len(shorts):,} short digests", f"get {' '.join(shorts)}"),
            ("`ls`", "ls -q"),
            ("`ls --added-since 1s`", "ls -q --added-since 1s"),
            ("First `similar`", f"similar {digest(0)}"),
            ("First `similar --since`", f"similar {digest(0)} --since 2020-01-01"),
        ):
            before_s = 0.0
            for _ in polls():  # Wait for background work to end.
                earlier_s, before_s = before_s, cpu_s()
                if before_s - earlier_s < IDLE_CPU_S:
                    break
            started = time.monotonic()
            run(f"{command} --encoder {ENCODER}")
            print(
                f"| {name} | {count:,} | {time.monotonic() - started:.1f} s | {cpu_s() - before_s:.2f} s |", flush=True
            )
    finally:
        nodes.kill_all()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("entries", type=int, nargs="*", default=[100_000])
    parser.add_argument("--questions", action="store_true", help="measure the CPU time of three nodes")
    arguments = parser.parse_args()
    headings, print_rows = (QUESTION_HEADINGS, measure_questions) if arguments.questions else (HEADINGS, measure)
    print(f"{processor()}\n\n|", " | ".join(headings), "|\n|---" + "|--:" * (len(headings) - 1) + "|")
    for count in arguments.entries:
        with tempfile.TemporaryDirectory() as directory:
            print_rows(Path(directory), count)


if __name__ == "__main__":
    main()
