"""Compares the client's CPU time in `edgecache.cached` with joblib.Memory and diskcache's `memoize`.

    python -m benchmarks.cached.functions [--calls N] [--rounds N]

The function returns 768 floats at once. The time of all the client's threads counts, including that of storing in the
background and of `Image.open`. The node's time does not. Each figure is the median of rounds in which the three caches
take turns. joblib and diskcache identify a file by its name, whereas edgecache reads one as new as these.

The last row passes the cached function to `ProcessPoolExecutor.map`, which pickles it for every item. It counts the CPU
time of the parent and of the one worker. diskcache's wrapper cannot be pickled that way.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import diskcache
import edgecache
import joblib
import numpy as np
from PIL import Image

from benchmarks.support import images, report, servers

RESULT = np.random.default_rng(0).standard_normal(768, np.float32)
Call = Callable[[Callable[..., object], int], object]
computed = 0


def embed(argument: object, prompt: str = "") -> np.ndarray:
    global computed
    computed += 1
    return RESULT


def build_calls(folder: Path, count: int) -> dict[str, Call]:
    """Return the kinds of call. Each passes the distinct argument with a given number to a function."""
    with Image.open(images.BUNDLED / "hubble_deep_field.jpg") as photo:
        frame = np.array(photo.convert("RGB").resize((1920, 1080)))
    Image.fromarray(frame).save(folder / "frame.jpg", quality=90)
    jpeg = (folder / "frame.jpg").read_bytes()
    for number in range(count):  # A comment makes each file distinct, also to a cache that hashes the decoded image.
        (folder / f"{number}.jpg").write_bytes(jpeg[:2] + b"\xff\xfe\0\x0a%8d" % number + jpeg[2:])
    paths = [str(folder / f"{number}.jpg") for number in range(count)]

    def pass_array(function: Callable[..., object], number: int) -> object:
        frame[0, 0, :2] = divmod(number, 256)
        return function(frame)

    def pass_image(function: Callable[..., object], number: int) -> object:
        with Image.open(paths[number]) as image:
            return function(image)

    return {
        "Short text": lambda function, number: function(f"a photo of item {number}"),
        f"Path of a {len(jpeg) // 1000} KB file": lambda function, number: function(paths[number]),
        "That path and a prompt": lambda function, number: function(paths[number], "What is this?"),
        "`Image.open` of a 1080p JPEG": pass_image,
        "1080p array": pass_array,
    }


def measure_s(call: Call, function: Callable[..., object], numbers: range, flush: Callable[[], object]) -> float:
    started = time.process_time()
    for number in numbers:
        call(function, number)
    flush()
    return (time.process_time() - started) / len(numbers)


def compare(
    label: str, call: Call, client: edgecache.SyncClient, folder: Path, calls: int, rounds: int
) -> list[list[str]]:
    """Return the rows for the misses and the hits of one kind of call."""
    misses: list[list[float]] = [[], [], []]
    hits: list[list[float]] = [[], [], []]
    with diskcache.Cache(folder / "diskcache", size_limit=2**34) as files:
        functions = (
            edgecache.cached(embed, name=folder.name, version="1", client=client),
            joblib.Memory(folder / "joblib", verbose=0).cache(embed),
            files.memoize()(embed),
        )
        for start, (column, function) in itertools.product(range(0, (rounds + 1) * calls, calls), enumerate(functions)):
            before, numbers = computed, range(start, start + calls)
            misses[column].append(measure_s(call, function, numbers, client._runner.writes.flush))
            hits[column].append(measure_s(call, function, numbers, client._runner.writes.flush))
            assert computed - before == calls, f"{label}: cache {column} computed {computed - before} of {calls}"
    rows = []
    for outcome, columns in (("miss", misses), ("hit", hits)):
        ours, *others = (statistics.median(times[1:]) for times in columns)  # The first round warms up.
        rows.append([label, outcome, *map(report.seconds, (ours, *others)), *(f"{ours / each:.2f}" for each in others)])
    return rows


def read_worker() -> tuple[float, int]:
    return time.process_time(), computed


def compare_in_pool(client: edgecache.SyncClient, folder: Path, calls: int, rounds: int) -> list[str]:
    """Return the row for hits on short texts through `ProcessPoolExecutor.map`."""
    functions = (
        edgecache.cached(embed, name=folder.name, version="1", client=client),
        joblib.Memory(folder / "joblib", verbose=0).cache(embed),
    )
    texts = [f"a photo of item {number}" for number in range(calls)]
    columns: list[list[float]] = [[], []]
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), logging.disable, (logging.WARNING,)) as pool:
        for function in functions:
            list(pool.map(function, texts))
        for _, (column, function) in itertools.product(range(rounds + 1), enumerate(functions)):
            worker_started, before = pool.submit(read_worker).result()
            started = time.process_time()
            list(pool.map(function, texts))
            parent_s = time.process_time() - started
            worker_ended, after = pool.submit(read_worker).result()
            assert after == before, f"cache {column} computed {after - before} of {calls} again"
            columns[column].append((parent_s + worker_ended - worker_started) / calls)
    ours, theirs = (statistics.median(times[1:]) for times in columns)
    return [
        "Short text, in a process pool",
        "hit",
        *map(report.seconds, (ours, theirs)),
        "",
        f"{ours / theirs:.2f}",
        "",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=20, help="calls per round (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=7, help="rounds per row (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # The function is faster than any cache.
    rows = []
    with servers.node() as node, edgecache.SyncClient("http://{}:{}".format(*node.http)) as client:
        servers.wait_for_shared_memory(client)
        with tempfile.TemporaryDirectory() as photos:
            for label, call in build_calls(Path(photos), (options.rounds + 1) * options.calls).items():
                with tempfile.TemporaryDirectory() as folder:
                    rows += compare(label, call, client, Path(folder), options.calls, options.rounds)
        with tempfile.TemporaryDirectory() as folder:
            rows.append(compare_in_pool(client, Path(folder), options.calls, options.rounds))
    headings = "Argument", "Outcome", "edgecache", "joblib", "diskcache", "÷ joblib", "÷ diskcache"
    print(
        report.provenance(
            "python -m benchmarks.cached.functions", time.strftime("%Y-%m-%d"), {"joblib": joblib.__version__}
        )
    )
    print(report.Table("Client CPU time per call", headings, rows).markdown())


if __name__ == "__main__":
    main()
