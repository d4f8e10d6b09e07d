"""An owner removes outdated entries from a server and a camera, with a typing error and with the camera away."""

from __future__ import annotations

import pytest

from tests.system import versioned
from tests.system.nodes import until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]

NODE = "edgecache-node --cluster-key cluster.key --listen 0.0.0.0 --data-dir data --disk 32MiB"
PHOTO = "docs/photos/coffee.jpg"
INVALIDATE = f"edgecache invalidate --encoder {versioned.NAME} --version"


@pytest.fixture
def devices(site):
    """A server with version 1 of a custom encoder, and a camera without one. Both hold the features of `PHOTO`."""
    server, camera = site.add("server"), site.add("camera")
    site.share_key()
    server.environment[versioned.VARIABLE] = "1"
    server.start_node(f"{NODE} --encoder {versioned.SPEC}")
    camera.start_node(f"{NODE} --no-encoder")
    camera.wait_for_members(2)
    server.succeed(f"edgecache put {PHOTO}")
    return server, camera


def test_invalidation_waits_until_a_device_runs_the_version(devices):
    server, camera = devices
    camera.run(f"{INVALIDATE} 22")
    for device in devices:
        device.succeed(f"edgecache has --encoder {versioned.NAME} --version 1 {PHOTO}")

    server.environment[versioned.VARIABLE] = "2"
    server.restart_node()
    camera.wait_for_members(2)
    server.succeed(f"edgecache put {PHOTO}")
    camera.succeed(f"{INVALIDATE} 2")
    camera.succeed(f"edgecache has --encoder {versioned.NAME} --version 2 {PHOTO}")
    assert "2 is current" in camera.run(f"edgecache has --encoder {versioned.NAME} --version 1 {PHOTO}").stderr


def test_delete_names_a_device_that_is_away_and_reaches_it_later(devices):
    server, camera = devices
    camera.stop_node()
    assert "Not reached: camera." in server.succeed(f"edgecache rm {PHOTO}").stderr

    camera.start_node()
    camera.wait_for_members(2)
    until(lambda: camera.run("edgecache ls -q").returncode == 0, "a complete listing")
    assert camera.json("edgecache ls") == []
