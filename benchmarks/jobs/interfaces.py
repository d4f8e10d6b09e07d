"""Measures the CPU time of lists, large results and large JSON bodies, beside the last release.

    python -m benchmarks.jobs.interfaces [--rounds N] [--compare PYTHON] [--only GROUP]

The installations take turns, each with its own nodes. A time covers the client and all nodes. For a command, it omits
what the same command costs for a single hash, which is mostly starting Python.
"""

from __future__ import annotations

import argparse
import base64
import io
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from hashlib import sha256
from pathlib import Path
from statistics import median
from typing import Any
from urllib.request import urlopen

import edgecache
import numpy as np
from PIL import Image

from benchmarks.support import report, servers

ROOT = Path(__file__).parents[2]
MODEL = {"encoder": "mine", "version": "1"}
HASHES = 2000
RESULTS = 1000
REPEATS = 9
RNG = np.random.default_rng(0)

Row = tuple[str, float]


class StandIn:
    """An encoder that takes no time."""

    identity = edgecache.EncoderIdentity.declared("stand-in", "1")
    shape = (1, 768)

    def encode_batch(self, files: Sequence[bytes]) -> list[np.ndarray]:
        return [np.random.default_rng(len(file)).standard_normal(self.shape, np.float32) for file in files]


class Cluster:
    """Running nodes, and a client of the first."""

    def __init__(self, nodes: list[servers.Server], client: edgecache.SyncClient, url: str) -> None:
        self.nodes = nodes
        self.client = client
        self.url = url

    def measure_s(self, job: Callable[[], object], repeats: int = REPEATS) -> float:
        """Return the median CPU time of `job` in this process, its finished children and the nodes."""
        times = []
        for _ in range(repeats):
            started = self._read_cpu_s()
            job()
            times.append(self._read_cpu_s() - started)
        return median(times)

    def _read_cpu_s(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        # Linux derives the ID of another process's CPU clock from its PID, as clock_getcpuclockid does.
        nodes_s = sum(time.clock_gettime(~node.pid << 3 | 2) for node in self.nodes)
        return time.process_time() + children.ru_utime + children.ru_stime + nodes_s

    def post(self, path: str, body: bytes) -> bytes:
        with urlopen(self.url + path, body) as response:
            return bytes(response.read())

    def measure_command_s(self, command: str, digests: list[str], word: str) -> float:
        """Return the CPU time per hash of `edgecache COMMAND -`, which must print `word` for each."""

        def run(listed: list[str]) -> None:
            program = str(Path(sys.executable).with_name("edgecache"))
            arguments = [program, command, "-", "--url", self.url, *(["--encoder", "mine"] if command == "has" else [])]
            done = subprocess.run(arguments, input="\n".join(listed), capture_output=True, text=True, check=False)
            assert done.stdout.splitlines() == [f"{digest}  {word}" for digest in listed], done.stderr

        singles = iter(digests)
        start_s = self.measure_s(lambda: run([next(singles)]), 3)
        others = list(singles)
        return (self.measure_s(lambda: run(others), 1) - start_s) / len(others)


@contextmanager
def start_cluster(count: int, encoder: str | None = None) -> Iterator[Cluster]:
    with ExitStack() as stack:
        nodes: list[servers.Server] = []
        for _ in range(count):
            seed = ["--seed", "{}:{}".format(*nodes[0].address)] if nodes else []
            nodes.append(stack.enter_context(servers.node("--disk", "0", *seed, memory="512MiB", encoder=encoder)))
        url = "http://{}:{}".format(*nodes[0].http)
        client = stack.enter_context(edgecache.SyncClient(url))
        deadline = time.monotonic() + servers.READY_S
        while sum(member["state"] == "alive" for member in client.cluster()["members"]) < count:
            assert time.monotonic() < deadline, "the nodes did not join"
            time.sleep(0.1)
        yield Cluster(nodes, client, url)


def make_digests(tag: str, count: int) -> list[str]:
    return [sha256(f"{tag} {number}".encode()).hexdigest() for number in range(count)]


def make_photograph(size_bytes: int) -> bytes:
    """Return a valid JPEG file that is padded with noise."""
    file = io.BytesIO()
    Image.new("RGB", (8, 8)).save(file, "JPEG")
    return file.getvalue() + RNG.bytes(size_bytes)


def measure_embeddings() -> Iterator[Row]:
    photograph = make_photograph(3_000_000)
    body = json.dumps({"input": "data:image/jpeg;base64," + base64.b64encode(photograph).decode()}).encode()
    with start_cluster(1, f"module:{__spec__.name}:StandIn") as cluster:
        expected = np.load(io.BytesIO(cluster.post("/v1/features", photograph)))

        def embed(text: bytes) -> None:
            assert len(json.loads(cluster.post("/v1/embeddings", text))["data"][0]["embedding"]) == expected.size

        yield "`/v1/embeddings` hit, 3 MB photograph", cluster.measure_s(partial(embed, body))
        escaped = body.replace(b"+", rb"\u002B")
        yield "The same, escaped as .NET does", cluster.measure_s(partial(embed, escaped))
        yield "The same as a raw upload", cluster.measure_s(partial(cluster.post, "/v1/features", photograph))


def measure_hit_s(cluster: Cluster, name: str, result: dict[str, Any], *options: int, calls: int = 4) -> float:
    def model(image: bytes, option: int = 0) -> dict[str, Any]:
        time.sleep(0.3)  # A function that is faster than a hit would not wait for one.
        return result

    function = edgecache.cached(model, name=name, version="1", client=cluster.client)
    call = partial(function, make_photograph(2000), *options)
    call()
    cluster.client.has("0" * 64, **MODEL)  # This waits for the background write.
    assert all(np.array_equal(array, result[field]) for field, array in call().items())

    def repeat() -> None:
        for _ in range(calls):
            call()

    hit_s = cluster.measure_s(repeat) / calls
    assert function.cache_info().misses == 1, function.cache_info()
    return hit_s


def measure_cached() -> Iterator[Row]:
    y, x = np.ogrid[:1080, :1920]
    distance = (x - 960) ** 2 + 2 * (y - 540) ** 2 + 9000 * np.sin(x / 17) * np.cos(y / 13)
    masks = {"masks": np.stack([distance < radius**2 for radius in (216, 432, 648)]), "scores": np.ones(3, np.float32)}
    tokens = RNG.standard_normal((4096, 1152), np.float32)
    with start_cluster(1) as cluster:
        measure = partial(measure_hit_s, cluster)
        yield "`cached` hit, three 1080p masks with scores", measure("masks", masks)
        yield "`cached` hit, 4096 × 1152 floats, with an option", measure("option", {"tokens": tokens}, 384)
        yield "The same without the option", measure("plain", {"tokens": tokens})
        yield "The same in float16", measure("half", {"tokens": tokens.astype(np.float16)})
        noise = RNG.integers(0, 256, (1080, 1920, 3), np.uint8)
        yield "`cached` hit, 6 MB of incompressible integers", measure("noise", {"pixels": noise})
        yield "`cached` hit, 768 floats", measure("small", {"embedding": tokens[0, :768].copy()}, calls=500)


def measure_lists() -> Iterator[Row]:
    stored = make_digests("stored", HASHES)
    absent = make_digests("absent", HASHES)
    with start_cluster(3) as cluster:
        client = cluster.client
        vectors = RNG.standard_normal((HASHES, 256), np.float32)
        assert all(client.put_many(zip(stored, vectors, strict=True), fill=True, **MODEL))
        labeled = set(stored[::10])
        for digest in labeled:
            client.label(digest, name=f"{digest[:8]}.jpg", **MODEL)

        def search() -> None:
            matches = client.similar(stored[0], RESULTS, **MODEL)
            assert len(matches) == RESULTS, matches.warning
            assert all(bool(match.labels) == (match.digest in labeled) for match in matches)

        def miss(reuse: float | None) -> None:
            assert not client.get_many(absent, reuse=reuse, **MODEL)

        yield "`similar` for 1,000 results, a tenth labeled, three nodes", cluster.measure_s(search)
        yield "A miss of `has -`, three nodes", cluster.measure_command_s("has", absent, "no")
        yield "A miss of `get_many(reuse=)`", cluster.measure_s(partial(miss, 0.99), 3) / HASHES
        yield "A miss of `get_many`", cluster.measure_s(partial(miss, None), 3) / HASHES
        yield "`rm -` per hash, three nodes", cluster.measure_command_s("rm", stored, "forgotten")
        assert not client.get_many(stored, **MODEL)


GROUPS = {"embeddings": measure_embeddings, "cached": measure_cached, "lists": measure_lists}


def run_group(python: Path, group: str) -> dict[str, float]:
    """Return the times of `group` with the edgecache that is installed for `python`."""
    environment = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    command = [str(python), "-m", __spec__.name, "--worker", "--only", group]
    return dict(json.loads(subprocess.check_output(command, env=environment)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="turns of each installation (default: 3)")
    parser.add_argument("--compare", type=Path, metavar="PYTHON", help="another installation (default: the release)")
    parser.add_argument("--only", choices=GROUPS, help="measure one group of jobs")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        servers.retain_freed_memory()
        print(json.dumps(list(GROUPS[options.only]())))
        return
    from benchmarks.compare import releases  # A worker's installation may lack the tests' dependencies.

    other = options.compare or releases.install(releases.find_commit(releases.LAST_RELEASE))
    rows = []
    for group in [options.only] if options.only else GROUPS:
        turns = [(run_group(Path(sys.executable), group), run_group(other, group)) for _ in range(options.rounds)]
        for job in turns[0][0]:
            ours_s = median(ours[job] for ours, _ in turns)
            theirs_s = median(theirs[job] for _, theirs in turns)
            rows.append([job, report.seconds(ours_s), report.seconds(theirs_s), f"{ours_s / theirs_s:.2f}"])
    headings = ["Job", "This tree", releases.read_version(other), "Ratio"]
    print(report.Table("CPU time of the client and all nodes", headings, rows).markdown())


if __name__ == "__main__":
    main()
