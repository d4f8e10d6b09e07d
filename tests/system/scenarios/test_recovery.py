"""Routine maintenance of a server and two small cameras: backups, a dead disk, a restore and an upgrade."""

from __future__ import annotations

import shutil
import signal

import pytest

from tests.system.nodes import until
from tests.system.releases import PREVIOUS, extract_release

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]

COUNT = 400
NODE = "edgecache-node --no-encoder --cluster-key cluster.key --listen 0.0.0.0 --data-dir data"
SIZES = {"server": "--memory 64MiB --disk 256MiB", "camera": "--memory 2MiB --disk 16MiB"}

STORE = f"""
import edgecache, numpy
with edgecache.SyncClient(encoder="mine", version="1") as cache:
    for number in range({COUNT}):
        assert cache.put(f"{{number:064x}}", numpy.random.default_rng(number).random((257, 384), "float32"))
"""


def start_fleet(site, environment=None):
    """Start a server and two cameras, and store more than both cameras can hold."""
    devices = [site.add(name) for name in ("server", "camera-1", "camera-2")]
    site.share_key()
    for device in devices:
        device.environment |= environment or {}
        device.start_node(f"{NODE} {SIZES[device.name.partition('-')[0]]}")
    wait_for_all(devices)
    devices[0].write("store.py", STORE)
    devices[0].succeed("python store.py")
    return devices


def wait_for_all(devices):
    for device in devices:
        device.wait_for_members(len(devices))


def count_entries(device):
    until(lambda: device.run("edgecache ls -q").returncode == 0, f"a complete listing on {device.name}")
    return len(device.json("edgecache ls"))


def test_nightly_backup_survives_a_sleeping_camera_and_a_rebooting_server(site):
    server, camera, sleeper = start_fleet(site)
    sleeper.stop_node()
    assert camera.json("edgecache export backup")["entries"] == COUNT
    assert "entries have a single copy" in camera.succeed("edgecache status").stdout

    server.stop_node()
    camera.restart_node()
    for flags in "", "--partial":
        failed = camera.run(f"edgecache export backup {flags}")
        assert (failed.returncode, "edgecache retire server" in failed.stderr) == (1, True)
    assert "health    ok" not in camera.succeed("edgecache status").stdout
    assert "edgecache retire server" in camera.run("edgecache doctor").stdout

    server.start_node()
    assert count_entries(camera) == camera.json("edgecache import backup")["present"] == COUNT


def test_backup_restores_a_dead_server_without_the_deleted_images(site):
    server, camera, _ = devices = start_fleet(site)
    camera.succeed("edgecache export backup")
    camera.succeed("edgecache rm " + " ".join(f"{number:064x}" for number in range(5)))
    server.stop_node(signal.SIGKILL)
    shutil.rmtree(server.home / "data")
    server.start_node()
    wait_for_all(devices)
    assert camera.run("edgecache export backup").returncode == 1

    result = camera.json("edgecache import backup")
    assert (result["stored"] + result["present"], result["deleted"]) == (COUNT - 5, 5)
    until(lambda: camera.run("edgecache retire server").returncode == 0, "the old server to be declared dead")
    assert [count_entries(device) for device in devices] == [COUNT - 5] * 3


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)], ids=["server first", "server last"])
def test_rolling_upgrade_keeps_every_entry(site, tmp_path, order):
    older = extract_release(PREVIOUS, tmp_path)
    devices = start_fleet(site, older)
    for device in map(devices.__getitem__, order):
        del device.environment["PYTHONPATH"]
        device.restart_node()
        wait_for_all(devices)
        assert [count_entries(each) for each in devices] == [COUNT] * 3
