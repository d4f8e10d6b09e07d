"""Tests for building, resuming and reading feature libraries."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from edgecache.common.extras import install_command
from edgecache.common.objectstore import names, pack
from edgecache.common.objectstore.base import ObjectStoreError
from edgecache.common.objectstore.pack import FOOTER_BYTES, Footer
from edgecache.common.objectstore.pack_reader import read_index
from edgecache.common.progress import ProgressBar
from edgecache.encoder.workbench import cli, library
from edgecache.encoder.workbench.library import BuildStats, LibraryBuilder, WorkerPool, find_images
from edgecache.encoder.workbench.library_command import show_progress
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import EdgeCacheError, ImageError, InvalidValue, UndecodableImage
from edgecache.protocol.http import UPLOAD_IMAGE_BYTES_MAX
from edgecache.protocol.keys import EncoderIdentity, digest_of
from numpy.typing import NDArray

from tests.common.objectstore.faulty import FaultyObjects

SPEC = f"module:{__name__}:FakeEncoder"
IDENTITY = EncoderIdentity("fake", "1", digest_of(b"weights"))


class FakeEncoder:
    """Derives (2, 16) features from an image's bytes and records each image. Images named `broken` fail to decode."""

    encoded: list[bytes] = []  # noqa: RUF012
    identity = IDENTITY
    shape = (2, 16)

    def encode_batch(self, images: Sequence[bytes]) -> list[NDArray[np.float32] | ImageError]:
        self.encoded.extend(images)
        return [self._encode_one(image) for image in images]

    def _encode_one(self, image: bytes) -> NDArray[np.float32] | ImageError:
        if image.startswith(b"broken"):
            return UndecodableImage("it is broken")
        seed = int.from_bytes(digest_of(image)[:8], "little")
        return np.random.default_rng(seed).standard_normal((2, 16), dtype=np.float32)


@pytest.fixture(autouse=True)
def _fresh(monkeypatch: pytest.MonkeyPatch) -> None:
    FakeEncoder.encoded.clear()
    library._load_cached_encoder.cache_clear()
    monkeypatch.setattr(library, "load", lambda spec: FakeEncoder())
    monkeypatch.setattr(library, "UPLOAD_PAUSE_S", 0.0)


@pytest.fixture
def objects() -> FaultyObjects:
    return FaultyObjects()


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(2) as pool:
        yield pool


def images(directory: Path, *contents: str) -> list[Path]:
    paths = [directory / f"{number}.jpg" for number, _ in enumerate(contents)]
    for path, content in zip(paths, contents, strict=True):
        path.write_text(content)
    return paths


async def build(objects: FaultyObjects, executor: Executor, paths: Sequence[Path]) -> BuildStats:
    return await LibraryBuilder(SPEC, objects, WorkerPool(executor, 3), lambda stats: None).build(paths)


def packs(objects: FaultyObjects) -> list[str]:
    return [name for name in objects.held if name.startswith("packs/")]


async def features_in(objects: FaultyObjects) -> dict[bytes, payloads.Payload]:
    found = {}
    for name in packs(objects):
        index = await read_index(objects, name, len(objects.held[name]), IDENTITY.digest)
        assert index is not None
        for digest in index:
            start, length = index.find(digest) or (0, 0)
            data = objects.held[name][start : start + length]
            found[digest] = payloads.parse(data, digest + IDENTITY.digest)
    return found


async def test_every_image_is_found_in_the_packs_with_its_features(
    objects: FaultyObjects, executor: Executor, tmp_path: Path
) -> None:
    contents = [f"image {number}" for number in range(100)]
    stats = await build(objects, executor, images(tmp_path, *contents))
    assert (stats.encoded, stats.there, stats.failed, stats.packs) == (100, 0, 0, 1)
    assert (await features_in(objects)).keys() == {digest_of(content.encode()) for content in contents}
    assert objects.held[names.descriptor_name(IDENTITY.digest)] == names.serialize_identity(IDENTITY)


async def test_second_run_encodes_only_missing_images(
    objects: FaultyObjects, executor: Executor, tmp_path: Path
) -> None:
    await build(objects, executor, images(tmp_path, "a", "b"))
    FakeEncoder.encoded.clear()
    stats = await build(objects, executor, images(tmp_path, "a", "b", "c", "c"))
    assert (stats.encoded, stats.there, stats.packs) == (1, 3, 1)
    assert FakeEncoder.encoded == [b"c"]
    again = await build(objects, executor, images(tmp_path, "a", "b", "c"))
    assert (again.encoded, again.there, again.packs, len(packs(objects))) == (0, 3, 0, 2)


async def test_full_pack_is_uploaded_and_rotated(
    objects: FaultyObjects, executor: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pack, "ENTRIES_MAX", 10)
    stats = await build(objects, executor, images(tmp_path, *(f"image {number}" for number in range(45))))
    assert stats.packs == len(packs(objects)) == 5
    assert len(await features_in(objects)) == 45


async def test_failed_images_are_reported_and_others_encoded(
    objects: FaultyObjects, executor: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(library, "IMAGE_BYTES_MAX", 100)
    paths = images(tmp_path, "good", "broken", "x" * 200)
    paths.append(tmp_path / "gone.jpg")
    stats = await build(objects, executor, paths)
    assert (stats.images, stats.encoded, stats.failed) == (4, 1, 3)
    assert any(failure.endswith("1.jpg: it is broken") for failure in stats.failures)
    assert any(failure.endswith("2.jpg: 200 bytes, at most 100") for failure in stats.failures)
    assert any(failure.endswith("gone.jpg: No such file or directory") for failure in stats.failures)


async def test_interrupted_run_keeps_finished_work(
    objects: FaultyObjects, executor: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = images(tmp_path, *(f"image {number}" for number in range(80)))
    run: asyncio.Task[BuildStats]

    def progress(stats: BuildStats) -> None:
        if stats.encoded >= 24:
            run.cancel()

    run = asyncio.ensure_future(LibraryBuilder(SPEC, objects, WorkerPool(executor, 3), progress).build(paths))
    with pytest.raises(asyncio.CancelledError):
        await run
    stored = len(await features_in(objects))
    assert 24 <= stored < 80
    again = await build(objects, executor, paths)
    assert (again.encoded, again.there) == (80 - stored, stored)


async def test_transient_store_errors_are_retried_and_outage_aborts(
    objects: FaultyObjects, executor: Executor, tmp_path: Path
) -> None:
    original, failures = objects.put, [0]

    async def put(name: str, data: Any) -> None:
        if name.startswith("packs/") and failures[0] < 3:
            failures[0] += 1
            raise ObjectStoreError("503")
        await original(name, data)

    objects.put = put  # type: ignore[method-assign]
    assert (await build(objects, executor, images(tmp_path, "a"))).packs == 1
    objects.is_out = True
    with pytest.raises(ObjectStoreError):
        await build(objects, executor, images(tmp_path, "b"))


async def test_corrupt_pack_is_rebuilt(objects: FaultyObjects, executor: Executor, tmp_path: Path) -> None:
    await build(objects, executor, images(tmp_path, "a"))
    (name,) = packs(objects)
    objects.held[name] = objects.held[name][:-64] + bytes(64)
    assert (await build(objects, executor, images(tmp_path, "a"))).encoded == 1


async def test_worker_crash_is_reported(objects: FaultyObjects, tmp_path: Path) -> None:
    class BrokenExecutor(ThreadPoolExecutor):
        def submit(self, *arguments: Any, **kwargs: Any) -> Any:
            raise BrokenProcessPool("killed")

    with BrokenExecutor(1) as executor, pytest.raises(EdgeCacheError, match="fewer --processes"):
        await build(objects, executor, images(tmp_path, "a"))


def test_directories_are_expanded_and_files_kept(tmp_path: Path) -> None:
    (tmp_path / "deep").mkdir()
    for name in ("b.jpg", "a.PNG", "deep/c.webp", "notes.txt"):
        (tmp_path / name).write_text(name)
    found = find_images([tmp_path, tmp_path / "notes.txt", tmp_path / "b.jpg"])
    assert [path.name for path in found] == ["a.PNG", "b.jpg", "c.webp", "notes.txt"]
    with pytest.raises(InvalidValue, match="no such file"):
        find_images([tmp_path / "nowhere"])
    (tmp_path / "empty").mkdir()
    with pytest.raises(InvalidValue, match=r"no image files \(\.jpg"):
        find_images([tmp_path / "empty"])


def test_progress_shows_fraction_done_and_time_left(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressBar(total=1000, unit="image", log_interval_s=0) as bar:
        show_progress(bar, BuildStats())
        show_progress(bar, BuildStats(encoded=100, there=90, failed=10))
    first, second = capsys.readouterr().err.splitlines()
    assert " 0/1,000 [? left" in first
    assert re.search(r"20%.* 200/1,000 \[\d\d:\d\d left, .*image/s, 100 encoded\]", second)


# -- the command ------------------------------------------------------------------------------------------------

BUILD = "import sys; from edgecache.encoder.workbench.cli import main; sys.exit(main(sys.argv[1:]))"

# Each spawned worker would import torch by itself.
SHARE_IMPORTS = """
import multiprocessing
context = multiprocessing.get_context("forkserver")
context.set_forkserver_preload(["edgecache.encoder.workbench.library", "edgecache.encoder.models.tiny"])
multiprocessing.get_context = lambda method: context
"""

# The command keeps two batches in flight, so it submits the third only after it has collected the first.
SLOW_ENCODER = """
import pathlib, time
import numpy as np
from edgecache.protocol.keys import EncoderIdentity

class Encoder:
    identity, shape, batches = EncoderIdentity.declared("slow", "1"), (2, 16), 0

    def encode_batch(self, images):
        self.batches += 1
        if self.batches == 3:
            pathlib.Path("collected").touch()
        time.sleep(0.2)
        return [np.ones(self.shape, np.float32) for _ in images]
"""


def command(*arguments: object) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-c", SHARE_IMPORTS + BUILD, "library", "build", *map(str, arguments)]
    return subprocess.run(argv, capture_output=True, text=True, timeout=100, check=False)


def photos(directory: Path, count: int) -> Path:
    from tests.system.nodes import photo

    directory.mkdir()
    for seed in range(count):
        (directory / f"{seed}.jpg").write_bytes(photo(seed))
    return directory


def test_the_command_builds_a_library_that_a_node_finds(tmp_path: Path) -> None:
    from tests.system.nodes import Nodes

    directory, url = photos(tmp_path / "photos", 12), f"file://{tmp_path}/bucket"
    result = command(directory, "--to", url, "--processes", 2, "--json")
    assert (result.returncode, result.stderr) == (0, "")
    assert json.loads(result.stdout)["encoded"] == 12
    (tmp_path / "node").mkdir()
    nodes = Nodes(tmp_path / "node", is_forked=True)
    try:
        node = nodes.start("--cloud", url, "--no-mdns")
        for path in directory.iterdir():
            response = node.get(f"/v1/features/{digest_of(path.read_bytes()).hex()}")
            assert (response.status, response.headers["edgecache-source"]) == (200, "cloud")
        assert node.get("/v1/stats").json()["encodes"] == 0
    finally:
        nodes.kill_all()


def test_ctrl_c_exits_and_keeps_finished_work(tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(SLOW_ENCODER)
    paths, bucket = images(tmp_path, *(f"image {number}" for number in range(1000))), tmp_path / "bucket"
    argv = [sys.executable, "-c", BUILD, "library", "build", ".", "--to", f"file://{bucket}", "--processes", "1"]
    argv += ["--encoder", "module:slow:Encoder"]
    process = subprocess.Popen(argv, cwd=tmp_path, stderr=subprocess.PIPE, text=True, start_new_session=True)
    deadline = time.monotonic() + 60
    while not (tmp_path / "collected").exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    os.killpg(process.pid, signal.SIGINT)  # Signal the process group, as a terminal does.
    _, errors = process.communicate(timeout=30)
    assert process.returncode == cli.INTERRUPTED
    assert "Traceback" not in errors
    (pack_file,) = [path for path in (bucket / "packs").rglob("*") if path.is_file()]
    footer = Footer.parse(
        pack_file.read_bytes()[-FOOTER_BYTES:], pack_file.stat().st_size, bytes.fromhex(pack_file.parent.name)
    )
    assert 0 < footer.entries < len(paths)


def test_usage_error_prints_one_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a.jpg").write_text("a")
    for arguments, message in (
        ([str(tmp_path), "--to", "ftp://host"], "expected s3://"),
        ([str(tmp_path), "--to", "memory://", "--encoder", "what"], "edgecache/tiny, hf:"),
        (["nowhere", "--to", "memory://"], "nowhere: no such file"),
    ):
        assert cli.main(["library", "build", *arguments]) == 1
        errors = capsys.readouterr().err
        assert message in errors
        assert errors.count("\n") == 1


def test_missing_dask_error_names_extra(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "distributed", None)
    (tmp_path / "a.jpg").write_text("a")
    assert cli.main(["library", "build", str(tmp_path), "--to", "memory://", "--dask", "tcp://127.0.0.1:1"]) == 1
    assert install_command("dask") in capsys.readouterr().err


def test_a_dask_cluster_builds_a_library_too(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    distributed: Any = pytest.importorskip("distributed")
    directory = photos(tmp_path / "photos", 20)
    with distributed.LocalCluster(
        n_workers=1, threads_per_worker=1, processes=False, dashboard_address=None, protocol="tcp"
    ) as cluster:
        arguments = [str(directory), "--to", f"file://{tmp_path}/bucket", "--dask", cluster.scheduler_address, "--json"]
        assert cli.main(["library", "build", *arguments]) == 0
    assert json.loads(capsys.readouterr().out)["encoded"] == 20


def test_size_limit_matches_nodes() -> None:
    assert library.IMAGE_BYTES_MAX == UPLOAD_IMAGE_BYTES_MAX


@pytest.mark.soak
def test_names_of_failed_images_are_escaped(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (image := tmp_path / "\x1b[2J.jpg").write_text("broken")
    cli.main(["library", "build", str(image), "--to", "memory://", "--encoder", "edgecache/tiny"])
    assert r"\x1b[2J.jpg" in capsys.readouterr().err
