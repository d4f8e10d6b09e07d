"""Measures a rescan and a first search of a photo library, on disks that a camera keeps full.

    python -m benchmarks.photo_library 5000 50000
    python -m benchmarks.photo_library 2000 --members 5

A stand-in model gives tiny files features of the shape of dinov2-small. Each job starts with the nodes' files out of
the page cache. One node with 50,000 files needs 8 GB in /var/tmp.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

import edgecache
import numpy as np
from edgecache.client.images.known_files import SETTLE_S
from PIL import Image

from . import servers

FILE_BYTES = 103_000  # The features and the label of one file.
LIBRARY_SHARE = 0.7  # Of the disks.
MEMORY_SHARE = 0.05  # Of a disk.
ALBUM_SIZE = 250
FRAME_INTERVAL_S = 0.5
POLL_S = 0.05


class StandIn:
    """A model that costs nearly nothing. The images of an album, which end with its number, resemble each other."""

    identity = edgecache.EncoderIdentity.declared("stand-in", "1")
    shape = 257, 384

    def __init__(self) -> None:
        self._noise = np.random.default_rng(0).standard_normal(self.shape, np.float32)

    def encode_batch(self, images: Sequence[bytes]) -> list[np.ndarray]:
        return [self._draw(image) + self._draw(image[-8:]) + self._noise for image in images]

    def _draw(self, seed: bytes) -> np.ndarray:
        return np.random.default_rng(zlib.crc32(seed)).standard_normal(self.shape[1], np.float32)


def generate_images() -> Iterator[bytes]:
    jpeg = io.BytesIO()
    Image.new("RGB", (8, 8)).save(jpeg, "JPEG")
    for number in range(10**8):
        yield jpeg.getvalue() + b"%08d%08d" % (number, number // ALBUM_SIZE)


def url_of(node: servers.Server) -> str:
    return "http://{}:{}".format(*node.http)


@contextmanager
def run_cluster(folder: Path, members: int, files: int) -> Iterator[list[servers.Server]]:
    disk_bytes = round(files * FILE_BYTES * min(2, members) / members / LIBRARY_SHARE)
    nodes: list[servers.Server] = []
    with ExitStack() as stack:
        for number in range(members):
            flags = ["--data-dir", str(folder / str(number)), "--disk", f"{disk_bytes >> 20}MiB"]
            if nodes:
                flags += ["--seed", "{}:{}".format(*nodes[0].address)]
            memory = f"{round(MEMORY_SHARE * disk_bytes) >> 10}KiB"
            encoder = None if nodes else "module:benchmarks.photo_library:StandIn"
            nodes.append(stack.enter_context(servers.node(*flags, memory=memory, encoder=encoder)))
        yield nodes


@contextmanager
def keep_disks_full(nodes: Sequence[servers.Server], frames: Iterator[bytes]) -> Iterator[None]:
    """Store labeled frames until every disk evicts, and then at a camera's pace."""
    has_ended = threading.Event()
    with edgecache.SyncClient(url_of(nodes[0])) as camera:

        def film() -> None:
            while not has_ended.wait(FRAME_INTERVAL_S):
                camera.label(next(frames), camera="door")

        for node in nodes:
            with edgecache.SyncClient(url_of(node)) as client:
                while not client.stats()["tiers"]["disk"]["evictions"]:
                    for _ in range(50):
                        camera.label(next(frames), camera="door")
        thread = threading.Thread(target=film)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()


def read_counter(pid: int, file: str, name: str) -> int:
    """Return a number from /proc, or 0 if the process has ended and no longer has it."""
    match = re.search(rf"^{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)
    return int(match[1]) if match else 0


def read_usage(nodes: Sequence[servers.Server]) -> np.ndarray:
    """Return the nodes' total CPU time, the bytes that they have read, and the bytes that storage has delivered."""
    rows = []
    for node in nodes:
        rows.append([node.processor_s(), *(read_counter(node.pid, "io", name) for name in ("rchar", "read_bytes"))])
    return np.sum(rows, axis=0)


def drop_page_cache(folder: Path) -> None:
    for path in folder.glob("*/**/features/*"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure_command(job: str, nodes: Sequence[servers.Server], files: int, *arguments: str | Path) -> str:
    """Run `edgecache`, print a row of the table and return the command's output."""
    command = Path(sys.executable).with_name("edgecache"), *arguments, "--url", url_of(nodes[0])
    before = read_usage(nodes)
    started = time.perf_counter()
    command_kib = node_kib = 0
    children_s = sum(os.times()[2:4])
    with tempfile.TemporaryFile("w+") as output, subprocess.Popen(command, stdout=output) as process:
        while process.poll() is None:
            command_kib = max(command_kib, read_counter(process.pid, "status", "VmHWM"))
            node_kib = max(node_kib, read_counter(nodes[0].pid, "status", "VmRSS"))
            time.sleep(POLL_S)
        wall_s = time.perf_counter() - started
        assert process.returncode == 0
        nodes_s, *amounts = read_usage(nodes) - before
        cpu_s = nodes_s + sum(os.times()[2:4]) - children_s
        reads = " | ".join(f"{each / 1e6:,.0f} MB ({each / (files * FILE_BYTES):.1%})" for each in amounts)
        memory = f"{command_kib >> 10} MiB | {node_kib >> 10} MiB"
        print(f"| {job} | {files:,} | {wall_s:.1f} s | {cpu_s:.1f} s | {reads} | {memory} |", flush=True)
        output.seek(0)
        return output.read()


def measure(folder: Path, files: int, members: int) -> None:
    images = generate_images()
    photos = folder / "photos"
    for number in range(files):
        path = photos / f"album-{number // ALBUM_SIZE}" / f"IMG_{number:06}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(next(images))
    with run_cluster(folder / "nodes", members, files) as nodes:
        time.sleep(SETTLE_S + 1)  # The timestamps of newer files are not trusted.
        measure_command("Indexing", nodes, files, "put", "--label", photos)
        with keep_disks_full(nodes, images):
            drop_page_cache(folder / "nodes")
            lines = measure_command("Rescan", nodes, files, "put", "--label", "--prune", photos)
            assert len(lines.splitlines()) == files
            drop_page_cache(folder / "nodes")
            result = json.loads(measure_command("First search", nodes, files, "similar", "--json", path))
            assert result["compared"] >= files, result
            assert not result["lost"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", type=int, nargs="+", help="the sizes of the libraries")
    parser.add_argument("--members", type=int, default=1, help="the number of equal nodes")
    arguments = parser.parse_args()
    print("| Job | Files | Wall time | CPU time | Read | From storage | Command's memory | Node's memory |")
    for files in arguments.files:
        with (
            tempfile.TemporaryDirectory(dir="/var/tmp") as name,
            mock.patch.dict(os.environ, XDG_CACHE_HOME=f"{name}/cache", XDG_DATA_HOME=f"{name}/data"),
        ):
            measure(Path(name), files, arguments.members)


if __name__ == "__main__":
    main()
