"""Follows the guides on devices whose caches are full, after a laptop has left and while a camera is switched off."""

from __future__ import annotations

import shutil
from hashlib import sha256

import pytest

from tests.system.scenarios.aging import switch_off
from tests.system.scenarios.devices import ROOT, guide, models_in
from tests.system.scenarios.models import PATCHES

from .helpers import node_with, start_fleet

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

RECOMPUTE = """
import time
import edgecache, numpy

@edgecache.cached(name="my-model", version="1")
def embed(path):
    print("computing")
    time.sleep(0.3)
    return numpy.ones(3)

for call in embed, embed.recompute, embed, embed, embed:
    call("docs/photos/coffee.jpg")
"""


def start_aged_fleet(site, cameras, model=PATCHES):
    return start_fleet(site, node_with(model), *[node_with("--no-encoder")] * cameras, is_aged=True)


def digests_in(site, folder):
    return [sha256(path.read_bytes()).hexdigest() for path in sorted((site.directory / folder).iterdir())]


def test_laptop_that_left_stops_no_command(site):
    _, camera, _ = start_aged_fleet(site, 2)
    folder = site.add_photos("all", 6)
    camera.succeed(f"edgecache put --label {folder}")
    for day in range(2):
        export = f"export backup-{day}"  # Full caches evict entries, so an export cannot replace the previous one.
        for command in "ls", f"similar {folder}/0000.jpg", export, f"get {digests_in(site, folder)[0][:8]}":
            camera.succeed(f"edgecache {command}")
        camera.restart_node()
        camera.wait_for_members(3)


def test_album_is_kept_whole_while_a_fourth_device_is_away(site, downloaded_model):
    site.models = downloaded_model
    *devices, sleeper = start_aged_fleet(site, 3, "--encoder dinov2-small")
    switch_off(sleeper, devices)
    folders = [site.add_photos(device.name, 60) for device in devices]
    for device, folder in zip(devices, folders, strict=True):
        device.succeed(f"edgecache put --label {folder}")
    digests = [digest for folder in folders for digest in digests_in(site, folder)]
    for restarted in devices[:2]:
        for device in devices:
            found = device.succeed(f"edgecache has {' '.join(digests)}")
            assert models_in(found.stdout) == ["dinov2-small@1"] * len(digests)
        restarted.restart_node()
        restarted.wait_for_members(3)
    for device in devices:
        device.succeed(f"edgecache get {' '.join(digests)}")
    entries = devices[1].json("edgecache ls --partial --encoder dinov2-small")
    assert sum(bool(entry["labels"]) for entry in entries) == len(digests)


def test_device_with_single_copies_stops_only_complete_listings(site):
    server, camera, other = start_aged_fleet(site, 2)
    folder = site.add_photos("all", 6)
    camera.succeed(f"edgecache put --label {folder}")
    camera.succeed("edgecache export complete")
    switch_off(server, [camera, other])

    camera.write("recompute.py", RECOMPUTE)
    assert camera.succeed("python recompute.py").stdout.count("computing") == 2
    camera.succeed(f"edgecache get --encoder patches {digests_in(site, folder)[0][:12]}")
    assert "reachable member" in camera.succeed(f"edgecache rm {64 * 'f'}").stderr
    for command in "edgecache ls", f"edgecache similar --encoder patches {folder}/0000.jpg":
        failed = camera.run(command)
        assert (failed.returncode, "--partial" in failed.stderr) == (1, True)
        assert " may be " in camera.succeed(f"{command} --partial").stderr
    camera.succeed(f"sh -c '{guide('backup.md', 'edgecache export backup-')}'")
    assert "server" in camera.succeed(f"python {ROOT}/examples/nightly_backup.py backups").stderr
    assert camera.run("edgecache export complete --partial").returncode == 1

    shutil.rmtree(server.home / ".local")
    server.start_node()
    camera.wait_for_members(3)
    advice = camera.run("edgecache ls").stderr
    assert ("edgecache retire server" in advice, "Start server" in advice) == (True, False)
    camera.succeed("edgecache retire server")
    camera.succeed("edgecache ls")
