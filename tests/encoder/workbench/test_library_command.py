"""`library build` as its user runs it."""

import json
import os
import re
import signal
import subprocess
import sys

import psutil
import pytest
from edgecache.common.extras import install_command
from edgecache.common.progress import ProgressBar
from edgecache.encoder.workbench import cli
from edgecache.encoder.workbench.library import BuildStats
from edgecache.encoder.workbench.library_command import show_progress
from edgecache.encoder.worker.process import WorkerProcess
from edgecache.protocol.keys import digest_of

from tests.encoder.workbench.libraries import BUILD, SPEC, read_directory, write_images
from tests.system.nodes import Nodes, until

IMAGES = [f"image {number}" for number in range(24)]


def arguments(directory, *contents):
    return [str(write_images(directory / "photos", *contents)), "--to", f"file://{directory}/bucket", "--encoder", SPEC]


def test_shop_reads_the_bits_that_a_node_computes_and_keeps_the_table(tmp_path, capsys):
    assert cli.main(["library", "build", *arguments(tmp_path, *IMAGES), "--processes", "2", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert (summary["encoded"], "@" in summary["encoder"]) == (24, True)
    nodes = Nodes(tmp_path, is_forked=True)
    try:
        flags = "--no-mdns", "--no-encoder", "--cluster", "shop", "--disk", "64MiB", "--memory", "56MiB"
        shop = nodes.start("--cloud", f"file://{tmp_path}/bucket", *flags)
        node = nodes.start("--encoder", SPEC, "--no-mdns")
        for image in map(str.encode, IMAGES):
            read = shop.get(f"/v1/features/{digest_of(image).hex()}?encoder=catalog@1")
            computed = node.request("POST", "/v1/features", image, Content_Type="image/jpeg")
            assert (read.headers["edgecache-source"], computed.headers["edgecache-source"]) == ("cloud", "encoder")
            assert (read.body, read.headers["etag"]) == (computed.body, computed.headers["etag"])
        assert shop.get("/v1/stats").json()["tiers"]["cloud"]["library_entries_max"] == 512 * 1024
        until(lambda: any(tmp_path.glob("n1/libraries/*")), "the table is saved")
    finally:
        nodes.kill_all()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_ends_the_build_and_keeps_finished_work(tmp_path, number):
    # Two batches are in flight, so the fourth starts only after two have been collected.
    command = [*BUILD, *arguments(tmp_path, *IMAGES, f"hang {tmp_path}/hung"), "--processes", "1"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True) as process:
        until((tmp_path / "hung").exists, "the last image is being encoded")
        os.killpg(process.pid, number)  # Signal the process group, as a terminal does.
        _, errors = process.communicate(timeout=30)
    assert (process.returncode, errors.count("\n")) == (128 + number, 1)
    assert len(read_directory(tmp_path / "bucket")) >= 16
    assert not (tmp_path / "hung.process").exists()


@pytest.mark.parametrize(("flags", "devices"), [([], ["cpu", "cpu"]), (["--device", "auto"], ["auto"])])
def test_device_reaches_the_model_and_sets_the_number_of_processes(tmp_path, monkeypatch, flags, devices):
    def spawn(spec, threads, device, digests, original=WorkerProcess.spawn):
        spawned.append(device)
        return original(spec, threads, device, digests)

    spawned = []
    monkeypatch.setattr(WorkerProcess, "spawn", spawn)
    monkeypatch.setattr("edgecache.common.system.cpu_count", lambda: 2)
    assert cli.main(["library", "build", *arguments(tmp_path, *IMAGES), *flags]) == 0
    assert spawned == devices


def test_dask_workers_build_a_library_and_close_their_models(tmp_path):
    distributed = pytest.importorskip("distributed")
    shared = write_images(tmp_path / "shared", "on every worker")
    with distributed.LocalCluster(
        n_workers=1, threads_per_worker=2, processes=False, dashboard_address=None, protocol="tcp", host="127.0.0.1"
    ) as cluster:
        flags = [f"file://{shared}", *arguments(tmp_path, *IMAGES), "--dask", cluster.scheduler_address]
        before = set(psutil.Process().children())
        assert cli.main(["library", "build", *flags]) == 0
        assert set(psutil.Process().children()) <= before
    assert len(read_directory(tmp_path / "bucket")) == 25


def test_usage_error_prints_one_line(tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "distributed", None)
    photos = str(write_images(tmp_path, "a"))
    for flags, message in (
        ([photos, "--to", "ftp://host"], "expected s3://"),
        (["ftp://host/photos"], "expected s3://"),
        (["memory://"], "no image files"),
        (["nowhere"], "nowhere: no such file"),
        ([photos, "--encoder", "what"], "edgecache/tiny, hf:"),
        ([photos, "--encoder", "onnx:nowhere.onnx"], "no such file"),
        ([photos, "--encoder", "dinov2-small", "--device", "cuda"], "--device cuda does not apply"),
        ([photos, "--dask", "tcp://127.0.0.1:1"], install_command("dask")),
    ):
        assert cli.main(["library", "build", "--to", "memory://", *flags]) == 1
        errors = capsys.readouterr().err
        assert message in errors
        assert errors.count("\n") == 1


def test_names_of_failed_images_are_escaped(tmp_path, capsys):
    (image := tmp_path / "\x1b[2J.jpg").write_text("broken")
    assert cli.main(["library", "build", str(image), "--to", "memory://", "--encoder", SPEC]) == 1
    assert r"\x1b[2J.jpg: it is broken" in capsys.readouterr().err


def test_progress_shows_fraction_done_and_time_left(capsys):
    with ProgressBar(total=1000, unit="image", log_interval_s=0) as bar:
        show_progress(bar, BuildStats())
        show_progress(bar, BuildStats(encoded=100, there=90, failed=10))
    first, second = capsys.readouterr().err.splitlines()
    assert " 0/1,000 [? left" in first
    assert re.search(r"20%.* 200/1,000 \[\d\d:\d\d left, .*image/s, 100 encoded\]", second)
