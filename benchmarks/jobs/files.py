"""Measures whole jobs that should cost little because their work is already done, for `repeated.py`.

Times are wall times with a warm page cache, so run this on an idle machine. It needs 4 GB in /var/tmp, on a file
system whose change times `cached` trusts. The photographs of the rescan are small to save space. Their size does not
affect its time, and larger ones would lower the share of bytes read and slow down the alternative.
"""

from __future__ import annotations

import io
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from unittest import mock

import edgecache
import numpy as np
from edgecache.client.images.known_files import SETTLE_S
from PIL import Image

from benchmarks.support import images, servers
from benchmarks.support.report import JobRow, compare_times
from benchmarks.support.scenes import expose, load_photo

PHOTOS, LARGE_PHOTOS, ROUNDS = 10_000, 50, 9
_SCRIPT = """
import numpy as np
import {module}

@{decorator}
def embed(text):
    print("computed")
    return np.ones(768, np.float32)

embed("a")
"""


def measure(photos: int = PHOTOS, rounds: int = ROUNDS) -> list[JobRow]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, servers.node() as node:
        folder, url = Path(name), f"http://{node.http[0]}:{node.http[1]}"
        with mock.patch.dict(os.environ, EDGECACHE_URL=url, PYTHONDONTWRITEBYTECODE=""):  # Users cache bytecode.
            digests = write_photos(folder / "small", photos, (1280, 960))
            write_photos(folder / "large", min(photos, LARGE_PHOTOS), (4032, 3024))
            settled_at = time.monotonic() + SETTLE_S + 1
            os.sync()
            script = measure_script(folder, rounds)
            time.sleep(max(0.0, settled_at - time.monotonic()))
            with mock.patch.dict(os.environ, XDG_CACHE_HOME=str(folder / "cache")):
                return [
                    *measure_rescan(folder / "small", digests),
                    measure_hit(folder / "large", rounds),
                    script,
                ]


def write_photos(folder: Path, count: int, size: tuple[int, int]) -> list[bytes]:
    """Write JPEG files with sensor noise that differ in a comment, and return their digests."""
    (pixels,) = expose(load_photo(images.BUNDLED / "coffee.jpg", size), 1, np.random.default_rng(0), 4.5)
    jpeg = io.BytesIO()
    Image.fromarray(pixels).save(jpeg, "JPEG", quality=91, comment=b"NUMBER--")
    folder.mkdir()
    digests = []
    for number in range(count):
        data = jpeg.getvalue().replace(b"NUMBER--", b"%08d" % number, 1)
        (folder / f"IMG_{number:05}.jpg").write_bytes(data)
        digests.append(sha256(data).digest())
    return digests


def measure_rescan(folder: Path, digests: list[bytes]) -> list[JobRow]:
    """Repeat `put --label --prune`. Random vectors stand for the features, since a rescan runs no model."""
    vectors = np.random.default_rng(0).standard_normal((len(digests), 1, 384), np.float32)
    with edgecache.SyncClient(encoder="rescan", version="1") as cache:
        cache.put_many(zip(digests, vectors, strict=True))
    run_put(folder)
    ours_s, ours_bytes = run_put(folder)
    with mock.patch.dict(os.environ, EDGECACHE_TRUST_TIMESTAMPS="0"):
        theirs_s, theirs_bytes = run_put(folder)
    total_bytes = sum(path.stat().st_size for path in folder.iterdir())
    job = f"Rescan {len(digests):,} unchanged photographs of {total_bytes / len(digests) / 1e3:.0f} KB"
    alternative = "Reading them again"
    our_share, their_share = f"{ours_bytes / total_bytes:.1%}", f"{theirs_bytes / total_bytes:.0%}"
    return [
        compare_times(job, ours_s, alternative, theirs_s),
        ("The share of their bytes that it reads", our_share, alternative, their_share, ""),
    ]


def run_put(folder: Path) -> tuple[float, int]:
    """Return the command's wall time and all the bytes that it read, including its own modules."""
    command = Path(sys.executable).with_name("edgecache"), "put", "--encoder", "rescan", "--label", "--prune", folder
    started = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        summary = process.stderr.read()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # Its counters last until it is reaped.
        elapsed_s = time.perf_counter() - started
        counters = dict(line.split(": ") for line in Path(f"/proc/{process.pid}/io").read_text().splitlines())
    assert process.returncode == 0, summary
    return elapsed_s, int(counters["rchar"])


def measure_hit(folder: Path, rounds: int) -> JobRow:
    paths = sorted(folder.iterdir())

    def compute(path: Path) -> np.ndarray:
        time.sleep(0.05)
        return np.ones(768, np.float32)

    with edgecache.SyncClient() as client:
        embed = edgecache.cached(compute, name="hit", version="1", client=client)
        hits_s, hashes_s = take_turns(
            rounds, lambda: list(map(embed, paths)), lambda: [sha256(path.read_bytes()) for path in paths]
        )
        assert embed.cache_info().hits == rounds * len(paths), embed.cache_info()
    job = f"A `cached` hit on a {paths[0].stat().st_size / 1e6:.1f} MB photograph"
    return compare_times(job, hits_s / len(paths), "Hashing it", hashes_s / len(paths))


def measure_script(folder: Path, rounds: int) -> JobRow:
    decorators = {
        "edgecache": 'edgecache.cached(name="script", version="1")',
        "joblib": f"joblib.Memory({str(folder / 'joblib')!r}, verbose=0).cache",
    }
    for module, decorator in decorators.items():
        (folder / f"with_{module}.py").write_text(_SCRIPT.format(module=module, decorator=decorator))
    outputs = []

    def run(module: str) -> None:
        outputs.append(subprocess.check_output([sys.executable, folder / f"with_{module}.py"]))

    ours_s, joblib_s = take_turns(rounds, lambda: run("edgecache"), lambda: run("joblib"))
    assert not any(outputs[2:]), "a timed run missed"
    return compare_times("A script with one hit", ours_s, "joblib", joblib_s)


def take_turns(rounds: int, *jobs: Callable[[], object]) -> list[float]:
    """Return the median wall time of each job, after a round that fills the caches."""
    times_s: list[list[float]] = [[] for _ in jobs]
    for _ in range(1 + rounds):
        for job, samples in zip(jobs, times_s, strict=True):
            started = time.perf_counter()
            job()
            samples.append(time.perf_counter() - started)
    return [statistics.median(samples[1:]) for samples in times_s]
