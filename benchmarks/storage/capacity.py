"""Fills a node through the public API, kills it, restarts it, and reads, searches and invalidates the entries.

    python -m benchmarks.storage.capacity 10000 100000 1000000

The embeddings are seeded random vectors of shape (1, 768), so each read can be verified. Search recall on real features
is measured by `benchmarks.search.similar_recall`. The page cache is not dropped. A million entries need 1.3 GB in the
temporary directory.

Each result goes to stderr as soon as it is known, and the table to stdout at the end, even after a failure or Ctrl-C.
"""

import argparse
import hashlib
import random
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
from edgecache import SyncClient
from edgecache.client.errors import InconclusiveMiss
from edgecache.protocol.quantization import quantize
from numpy.typing import NDArray

from benchmarks.support import stall_probe
from tests.system.nodes import Nodes

ENCODER = "bench"
BATCH = 1000
READS = 2000
QUERIES = 10
ERASURE_SAMPLE = 50
WRITE_BEHIND_S = 3.0
TIMEOUT_S = 600.0
PROGRESS_ENTRIES = 100_000
ENTRY_DISK_BYTES = 1300
FLAGS = ("--memory", "256MiB", "--disk", "4GiB", "--no-encoder", "--no-mdns", "--peer-listen", "127.0.0.1:0")


def digest(number: int) -> str:
    return hashlib.sha256(b"%d" % number).hexdigest()


def embedding(number: int) -> NDArray[np.float32]:
    return np.random.default_rng(number).standard_normal((1, 768), np.float32)


def polls() -> Iterator[None]:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        yield
        time.sleep(0.5)
    raise TimeoutError(f"The node did not finish within {TIMEOUT_S:.0f} s.")


class Run:
    """One data directory and its measurements."""

    def __init__(self, directory: Path, entries: int) -> None:
        self.directory, self.entries = directory, entries
        self.results: dict[str, str] = {}
        self.has_failed = False
        self.gaps = stall_probe.map_gaps(directory / "gaps")
        self.sample = random.Random(0).sample(range(entries), min(entries, READS))

    def record(self, name: str, value: str) -> None:
        self.results[name] = value
        print(f"{self.entries:,}: {name}: {value}", file=sys.stderr, flush=True)

    def record_stall(self, phase: str) -> None:
        self.record(f"Longest stall, {phase} (CPU time)", f"{1e3 * self.gaps[0]:.0f} ms ({1e3 * self.gaps[1]:.0f} ms)")
        self.gaps[0] = self.gaps[1] = 0.0

    def attempt(self, phase: Callable[..., None], *arguments: object) -> None:
        """Run one phase. A failure becomes a row of the table, and the later phases still run."""
        try:
            phase(*arguments)
        except Exception as error:
            traceback.print_exc()
            self.has_failed = True
            self.record(f"Phase `{phase.__name__}`", f"failed: {type(error).__name__}")

    @contextmanager
    def node(self, phase: str = "", data: str = "data") -> Iterator[SyncClient]:
        """Start the node, record its peak RSS if `phase` is given, and end it with SIGKILL."""
        self.gaps[0] = self.gaps[1] = 0.0
        flags = ("--name", "bench", "--data-dir", str(self.directory / data), *FLAGS)
        nodes = Nodes(self.directory)
        try:
            node = nodes.start(*flags, program=stall_probe.build_program(self.directory / "gaps"))
            with SyncClient(node.url, timeout_s=TIMEOUT_S) as cache:
                yield cache
            if phase:
                peak_kib = int(Path(f"/proc/{node.process.pid}/status").read_text().split("VmHWM:")[1].split()[0])
                self.record(f"Peak RSS, {phase}", f"{peak_kib / 1024:.0f} MiB")
        finally:
            nodes.kill_all()

    def time_empty_start(self, data: str) -> float:
        started = time.monotonic()
        with self.node(data=data) as cache:
            cache.stats()
            return time.monotonic() - started

    def measure(self) -> None:
        with self.node("before the kill") as cache:
            self.attempt(self.fill, cache)
        empty_s = float(np.median([self.time_empty_start(f"empty-{number}") for number in range(3)]))
        started = time.monotonic()
        with self.node("after the restart") as cache:
            self.attempt(self.restart, cache, started, empty_s)
            for phase in (self.read, self.search, self.invalidate):
                self.attempt(phase, cache)

    def restart(self, cache: SyncClient, started: float, empty_s: float) -> None:
        for _ in polls():
            with suppress(InconclusiveMiss):  # The index is still loading.
                assert cache.get(digest(0), encoder=ENCODER) is not None
                break
        restart_s = time.monotonic() - started
        self.record("Restart to first hit (× an empty start)", f"{restart_s:.1f} s ({restart_s / empty_s:.1f}×)")

    def fill(self, cache: SyncClient) -> None:
        elapsed_s = 0.0
        for first in range(0, self.entries, BATCH):
            items = {digest(number): embedding(number) for number in range(first, min(first + BATCH, self.entries))}
            started = time.monotonic()
            copies = set(cache.put_many(items, encoder=ENCODER))
            assert copies == {1}, copies
            elapsed_s += time.monotonic() - started
            if (done := first + len(items)) % PROGRESS_ENTRIES == 0:
                print(f"{self.entries:,}: stored {done:,} in {elapsed_s:.0f} s", file=sys.stderr, flush=True)
        time.sleep(WRITE_BEHIND_S)
        self.record("`put_many`", f"{self.entries / elapsed_s:,.0f}/s")
        self.record_stall("filling")

    def read(self, cache: SyncClient) -> None:
        self.record("Entries after `kill -9`", f"{cache.stats()['tiers']['disk']['items']:,}")
        latencies_s, hits = [], 0
        for number in self.sample:
            started = time.monotonic()
            found = cache.get(digest(number), encoder=ENCODER)
            latencies_s.append(time.monotonic() - started)
            if found is not None:
                np.testing.assert_allclose(np.asarray(found), embedding(number), atol=0.1)
                hits += 1
        self.record("Random reads that hit", f"{hits:,} of {len(self.sample):,}")
        self.record("Median read, right after the restart", f"{1e6 * np.median(latencies_s):.0f} µs")
        self.record_stall("restarting and reading")

    def search(self, cache: SyncClient) -> None:
        """Store noisy copies of some entries, and search for the originals."""
        originals = {self.entries + number: number for number in self.sample[:QUERIES]}
        for copy, original in originals.items():
            cache.put(digest(copy), embedding(original) + embedding(copy) / 2, encoder=ENCODER)
        started = time.monotonic()
        next(_ for _ in polls() if not cache.similar(digest(0), encoder=ENCODER).unread)
        self.record("First complete `similar`", f"{time.monotonic() - started:.1f} s")
        started, found = time.monotonic(), 0
        for copy, original in originals.items():
            found += digest(original) in [match.digest for match in cache.similar(digest(copy), encoder=ENCODER)]
        self.record("Later `similar`", f"{1e3 * (time.monotonic() - started) / len(originals):.0f} ms")
        self.record("Near-duplicates found", f"{found} of {len(originals)}")
        self.record_stall("searching")

    def count_unerased(self) -> int:
        """Count the sampled embeddings that are still in the node's files."""
        codes = [quantize(embedding(number))[0].tobytes() for number in self.sample[:ERASURE_SAMPLE]]
        found = set()
        for path in (self.directory / "data").rglob("*"):
            with suppress(FileNotFoundError):
                contents = path.read_bytes() if path.is_file() else b""
                found.update(each for each in codes if each in contents)
        return len(found)

    def invalidate(self, cache: SyncClient) -> None:
        assert cache.stats()["tiers"]["disk"]["items"] >= self.entries, "entries were lost before the invalidation"
        assert self.count_unerased() == min(self.entries, ERASURE_SAMPLE), "the files lack some features"
        started = time.monotonic()
        cache.invalidate(ENCODER, "next")
        self.record("`invalidate` returns", f"{1e3 * (time.monotonic() - started):.0f} ms")
        next(_ for _ in polls() if not cache.stats()["tiers"]["disk"]["items"])
        self.record("Its sweep ends", f"{time.monotonic() - started:.1f} s")
        next(_ for _ in polls() if not self.count_unerased())  # An entry leaves the index before its bytes are zeroed.
        self.record("Its features are gone from the files", f"{time.monotonic() - started:.1f} s")
        self.record_stall("invalidating")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("entries", type=int, nargs="*", default=[10_000, 100_000])
    sizes, runs = parser.parse_args().entries, []
    entries_max = shutil.disk_usage(tempfile.gettempdir()).free // ENTRY_DISK_BYTES
    if not all(1 <= entries <= entries_max for entries in sizes):
        parser.error(f"entries {sizes}: expected 1 to {entries_max:,}, which fill {tempfile.gettempdir()}")
    try:
        for entries in sizes:
            with tempfile.TemporaryDirectory() as directory:
                runs.append(run := Run(Path(directory), entries))
                run.attempt(run.measure)
    finally:
        print("| Entries |", " | ".join(f"{run.entries:,}" for run in runs), "|")
        print("|---" * (len(runs) + 1) + "|")
        for name in dict.fromkeys(name for run in runs for name in run.results):
            print(f"| {name} |", " | ".join(run.results.get(name, "") for run in runs), "|")
    sys.exit(any(run.has_failed for run in runs))


if __name__ == "__main__":
    main()
