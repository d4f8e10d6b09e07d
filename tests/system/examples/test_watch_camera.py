"""Runs the example of docs/video.md, and the command beside it, on a node that stores one vector per frame."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import numpy as np
import pytest
from edgecache import SyncClient

from tests import forks
from tests.client.video.films import film
from tests.client.video.web_camera import jpeg, web_camera
from tests.system.nodes import CLIENT

pytest.importorskip("av")

EXAMPLE = Path(__file__).parents[3] / "examples/watch_camera.py"
RED, BLUE = (np.full((48, 64, 3), color, np.uint8) for color in ((200, 0, 0), (0, 0, 200)))
ENCODER = """
import io
import numpy as np
from edgecache.protocol.keys import EncoderIdentity
from PIL import Image

class Colors:
    identity, shape = EncoderIdentity.declared("colors", "1"), (1, 3)

    def encode_batch(self, files):
        return [np.asarray(Image.open(io.BytesIO(file)), np.float32).mean(axis=(0, 1))[None] - 100 for file in files]
"""


def test_example_reports_scenes_and_the_command_reports_retention(nodes, tmp_path, monkeypatch):
    (tmp_path / "colors.py").write_text(ENCODER)
    monkeypatch.chdir(tmp_path)  # where the worker finds the encoder
    flags = "--encoder", "module:colors:Colors", "--no-mdns", "--peer-listen", "127.0.0.1:0"
    node = nodes.start(*flags)
    options = {"env": {**os.environ, "EDGECACHE_URL": node.url}, "text": True}

    video = film(tmp_path / "door.mp4", [RED] * 30 + [BLUE] * 20)
    printed = subprocess.check_output([forks.EDGECACHE.python, EXAMPLE, video, "--name", "door"], timeout=60, **options)
    lines = [line.split() for line in printed.splitlines()]
    assert [line[0] for line in lines] == ["0.0", "3.0"]
    with SyncClient(node.url) as cache:
        assert cache.similar(lines[1][-1], camera="door")

    with web_camera(lambda _: jpeg(RED)) as url:
        command = [forks.EDGECACHE.python, "-c", CLIENT, "watch", url, "--fps", "1"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, **options) as watch:
            message = next((line for line in watch.stderr if "room" in line), "")
            watch.terminate()
    assert re.match(r"edgecache: the cache has room for about \d+ (hours|days) of frames at 1 per second", message)
