"""With `ignore_small_changes`, only the learned threshold and the spot checks decide."""

from itertools import groupby

import numpy as np
import pytest
from edgecache import Client, SyncClient
from edgecache.cli.cameras.watch_config import read_cameras
from edgecache.cli.support.command_client import CommandClient

from benchmarks.support.scenes import draw_person, write_clip
from tests.cli.camera_configs import DEFAULTS, YARD, write_config

from .helpers import BLIND, EMPTY, NOWHERE

VISITS = [draw_person(EMPTY[0], 0.1, np.random.default_rng(seed)) for seed in range(80)]


def test_small_changes_are_missed_for_at_most_31_frames():
    with SyncClient(NOWHERE, **BLIND) as cache:
        tolerant, strict = cache.stream("yard", ignore_small_changes=True), cache.stream("yard")
        is_reused = [tolerant.encode(frame).reused_from is not None for frame in VISITS]
        assert max(len(list(run)) for reused, run in groupby(is_reused) if reused) == 31
        assert not any(strict.encode(frame).reused_from for frame in VISITS[:10])


async def test_changes_that_break_the_promise_are_still_encoded():
    rng = np.random.default_rng(0)
    async with Client(NOWHERE, encode=lambda _: rng.standard_normal((1, 256), np.float32)) as cache:
        camera = cache.stream("yard", promise=0.9, ignore_small_changes=True)
        for frame in VISITS[:20]:
            assert (await camera.encode(frame)).reused_from is None


async def test_tiles_inherit_the_option():
    async with Client(NOWHERE, **BLIND) as cache:
        camera = cache.stream("yard", ignore_small_changes=True)
        tiles = [(await camera.tiles(frame, 1))[0] for frame in VISITS[:10]]
        assert any(tile.reused_from for tile in tiles)


@pytest.mark.parametrize("flags", [[], ["--ignore-small-changes"]])
async def test_watch_takes_the_flag(run, tmp_path, monkeypatch, flags):
    pytest.importorskip("av")
    encode = Client.encode
    monkeypatch.setattr(CommandClient, "encode", lambda self, image, **_: encode(self, image, **BLIND))
    clip = write_clip(tmp_path / "yard.mp4", VISITS[:8])
    status, output, _ = await run("watch", clip, "--whole-frame", "--json", *flags)
    assert (status, '"reused"' in output) == (0, bool(flags))


def test_configuration_file_sets_the_option_per_camera(tmp_path):
    text = "ignore-small-changes = true\n" + YARD + YARD.replace("yard", "door") + "ignore_small_changes = false"
    cameras = read_cameras(write_config(tmp_path, text), DEFAULTS)
    assert [camera.settings.ignore_small_changes for camera in cameras] == [True, False]
