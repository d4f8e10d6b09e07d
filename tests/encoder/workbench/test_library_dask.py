"""Builds on a real Dask cluster that fails. `tests/system/test_sites.py` has the whole job on MinIO."""

import asyncio
import os
import subprocess

import psutil
import pytest
from edgecache.encoder.workbench import library_dask
from edgecache.encoder.workbench.library_dask import DaskWorkers

from tests.common.objectstore.s3 import serving_s3
from tests.encoder.workbench.libraries import BUILD, SPEC, dask_cluster, read_directory, write_images
from tests.system.nodes import until

pytestmark = pytest.mark.soak


def start_build(source, directory, cluster, **options):
    command = [*BUILD, source, "--to", f"file://{directory}/bucket", "--encoder", SPEC, "--dask", cluster.address]
    return subprocess.Popen(command, stderr=subprocess.PIPE, text=True, **options)


def test_workers_that_disagree_end_the_build_with_both_names(tmp_path):
    with dask_cluster(tmp_path, {}, {"MODEL_VERSION": "2"}) as cluster:
        build = start_build(write_images(tmp_path / "photos", "a"), tmp_path, cluster)
        (line,) = build.communicate(timeout=100)[1].splitlines()
    assert (build.returncode, "catalog@1~" in line, "catalog@2~" in line) == (1, True, True)
    assert not read_directory(tmp_path / "bucket")


@pytest.mark.parametrize(("victim", "status"), [("driver", 143), ("scheduler", 1)])
def test_ended_build_keeps_finished_work_and_prints_one_line(tmp_path, victim, status):
    photos = write_images(tmp_path / "photos", *map(str, range(80)), f"hang {tmp_path}/hung")
    with dask_cluster(tmp_path, {}) as cluster:
        build = start_build(photos, tmp_path, cluster)
        until((tmp_path / "hung").exists, "the last image is being encoded", timeout_s=100)
        if victim == "driver":
            build.terminate()
        else:
            cluster.scheduler.kill()
        errors = build.communicate(timeout=100)[1]
        assert (build.returncode, errors.count("\n")) == (status, 1), errors
        until(lambda: not (tmp_path / "hung.process/cwd").exists(), "the model has ended")
    assert len(read_directory(tmp_path / "bucket")) >= 56


def test_only_workers_read_the_images(tmp_path):
    with serving_s3() as drivers, serving_s3() as workers:
        drivers.held = workers.held = {"photos/a.jpg": b"a"}
        drivers.rights = {"ListBucket"}
        with dask_cluster(tmp_path, workers.environment(tmp_path)) as cluster:
            build = start_build("s3://bucket/photos", tmp_path, cluster, env=os.environ | drivers.environment(tmp_path))
            assert build.communicate(timeout=100)[1] == ""
    assert len(read_directory(tmp_path / "bucket")) == 1


async def test_worker_closes_the_model_of_a_silent_driver(monkeypatch):
    import distributed

    monkeypatch.setattr(library_dask, "IDLE_S", 0.0)
    async with distributed.LocalCluster(
        n_workers=1, processes=False, dashboard_address=None, protocol="tcp", host="127.0.0.1", asynchronous=True
    ) as cluster:
        before = set(psutil.Process().children())
        workers = DaskWorkers(SPEC, "cpu", cluster.scheduler_address)
        await workers.start()
        await asyncio.to_thread(until, lambda: set(psutil.Process().children()) <= before, "the model has ended")
        await workers.close()
