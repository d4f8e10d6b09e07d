"""Records short videos and damages their packets."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.client.video.capture.recordings import read_video
from edgecache.client.video.capture.sources import parse_source

from tests.client.video.films import CORRIDOR, film

av = pytest.importorskip("av")
FRAMES, GROUP, TS_BYTES, VIDEO_PID = 30, 10, 188, 0x100
HEIGHT, WIDTH = 96, 64  # Three interlaced slices need this height.
GRAIN = np.random.default_rng(1).integers(0, 64, (FRAMES, HEIGHT, WIDTH, 3), np.uint8)
SCENES = [np.roll(CORRIDOR // 2, 3 * index, 1)[:HEIGHT, :WIDTH] + GRAIN[index] for index in range(FRAMES)]
# These change how hard the encoder searches, not the structure of the stream.
QUICK = {"libx264": "me=dia:subme=1:trellis=0", "libx265": "me=dia:subme=0:rd=2"}
EDITS = {
    "truncated": lambda data: data[: len(data) // 2],
    "lost": lambda data: b"",
}


def record(path, codec="libx264", params="bframes=0", scenes=SCENES, **options):
    params = f"keyint={GROUP}:scenecut=0:{params}" + (
        ":open-gop=0:log-level=none" if codec == "libx265" else ":threads=1"
    )
    return film(path, scenes, codec=codec, **{f"{codec[3:]}-params": params}, **options)


def read(path):
    return [frame.digest() for frame in read_video(parse_source(path), 100)]


def rewrite(whole, position, edit):
    path = whole.with_stem("damaged")
    with av.open(str(whole)) as source, av.open(str(path), "w") as damaged:
        stream = damaged.add_stream_from_template(source.streams[0])
        for number, packet in zip(range(FRAMES), source.demux(), strict=False):
            if data := edit(bytes(packet)) if number == position else bytes(packet):
                copy = av.Packet(data)
                copy.stream, copy.pts, copy.dts, copy.time_base = stream, packet.pts, packet.dts, packet.time_base
                copy.is_keyframe, copy.duration = packet.is_keyframe, packet.duration
                damaged.mux(copy)
    return path
