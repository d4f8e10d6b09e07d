"""End-to-end test on a LAN of five devices with real multicast and nodes without seeds."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from tests import forks
from tests.system.lan import Lan
from tests.system.nodes import NODE, TINY, photo, with_forked_children

DEVICES = (1, 2, 3, 4, 5)
# Posts images to the local node or requests paths from it. Prints each status, followed by the digest of the body or
# the body's JSON.
_REQUEST_SCRIPT = """
import hashlib, sys, urllib.error, urllib.request
for target in sys.argv[1:]:
    is_path = target.startswith("/v1/")
    path, image = (target, None) if is_path else ("/v1/features", open(target, "rb").read())
    try:
        with urllib.request.urlopen("http://127.0.0.1:7440" + path, image, timeout=60) as response:
            body, is_json = response.read(), response.headers.get_content_type() == "application/json"
            print(response.status, body.decode() if is_json else hashlib.sha256(body).hexdigest())
    except urllib.error.HTTPError as error:
        print(error.code, "")
    except OSError:
        print(0, "")
"""


class Devices:
    """Five devices, each running a node with no flags except its listen address."""

    def __init__(self, lan: Lan, home: Path) -> None:
        self._lan = lan
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        for device in DEVICES:
            lan.add_device(device)
        # They share a file system and a host name, as clones of one disk image do.
        environment = os.environ | {"HOME": str(home), "XDG_DATA_HOME": ""}
        node = with_forked_children(NODE, forks.TORCH)
        for device in DEVICES:
            flags = *TINY, "--insecure", "--listen", "0.0.0.0:7440"
            self.processes[device] = lan.start(device, node, *flags, env=environment)

    def request(self, device: int, *targets: str) -> list[tuple[int, str]]:
        """Return the status and body for each target, which is an image file or a path under /v1/."""
        lines = self._lan.output(device, _REQUEST_SCRIPT, *targets).splitlines()
        return [(int(line.partition(" ")[0]), line.partition(" ")[2]) for line in lines]

    def members(self, device: int) -> list[dict[str, str]]:
        ((status, text),) = self.request(device, "/v1/cluster")
        return [m for m in json.loads(text)["members"] if m["state"] == "alive"] if status == 200 else []


@pytest.fixture
def devices(lan: Lan, tmp_path: Path) -> Iterator[Devices]:
    devices = Devices(lan, tmp_path)
    try:
        yield devices
    finally:
        for process in devices.processes.values():
            process.kill()
            process.wait()


def test_five_devices_without_seeds_share_features_and_lose_none_to_a_kill(devices: Devices, tmp_path: Path) -> None:
    deadline = time.monotonic() + 30
    while any(len(devices.members(device)) != len(DEVICES) for device in DEVICES):
        assert time.monotonic() < deadline, {device: devices.members(device) for device in DEVICES}
        time.sleep(0.25)
    ids = {member["id"] for member in devices.members(1)}
    assert len(ids) == len(DEVICES)  # The IDs differ although the devices share every hardware identifier.

    images = [tmp_path / f"{number}.jpg" for number in range(4)]
    for number, image in enumerate(images):
        image.write_bytes(photo(number))
    encoded = devices.request(2, *map(str, images))
    assert [status for status, _ in encoded] == [200] * 4
    assert len(set(encoded)) == 4
    paths = [f"/v1/features/{sha256(image.read_bytes()).hexdigest()}" for image in images]
    for device in DEVICES:
        assert devices.request(device, *paths) == encoded

    devices.processes[2].kill()
    for device in (1, 3, 4, 5):
        assert devices.request(device, *paths) == encoded
