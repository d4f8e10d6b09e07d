"""Tests that frames are skipped from a loss to the next key frame, and that intact streams lose none."""

from __future__ import annotations

import functools
import random
from pathlib import Path

import numpy as np
import pytest
from edgecache.client.video.capture.h264 import GapDetector
from PIL import Image

from tests.seeds import soaked

from .damaged_videos import EDITS, FRAMES, GROUP, QUICK, TS_BYTES, VIDEO_PID, av, read, record, rewrite

DOCS = Path(__file__).parents[4] / "docs"


@functools.cache
def index_frames(whole):
    return {digest: index for index, digest in enumerate(read(whole))}


def delivered(damaged, whole):
    """Return the index of each delivered frame in the intact video, or None if it is smeared."""
    return [index_frames(whole).get(digest) for digest in read(damaged)]


def video_packets(data):
    return [
        at for at in range(0, len(data), TS_BYTES) if int.from_bytes(data[at + 1 : at + 3], "big") & 0x1FFF == VIDEO_PID
    ]


@pytest.fixture(scope="module")
def intact(tmp_path_factory):
    """Provide `intact(suffix, codec, params)`, which returns the path of a video that is encoded only once."""

    @functools.cache
    def record_once(suffix, codec="libx264", params="bframes=0"):
        return record(tmp_path_factory.mktemp("video") / f"whole.{suffix}", codec, f"{params}:{QUICK[codec]}")

    return record_once


@pytest.mark.slow
@pytest.mark.parametrize("position", [10, 11, 19, *soaked([14])])
@pytest.mark.parametrize(("edit", "suffix"), [*((edit, "ts") for edit in EDITS), ("lost", "mp4"), ("lost", "flv")])
def test_h264_resumes_at_the_next_key_frame(intact, caplog, position, edit, suffix):
    whole = intact(suffix)
    assert delivered(rewrite(whole, position, EDITS[edit]), whole) == [*range(position), *range(20, FRAMES)]
    is_unnoticed = (edit, position) == ("lost", 19)  # Nothing was predicted from it.
    assert caplog.text.count("skipping corrupt frames") == (not is_unnoticed)


@pytest.mark.slow
def test_holes_inside_h264_frames_are_noticed(tmp_path):
    photo = np.asarray(Image.open(DOCS / "photos" / "coffee.jpg").resize((480, 240)))
    whole = record(tmp_path / "whole.ts", scenes=[photo[:, 4 * index :][:, :320] for index in range(FRAMES)])

    def cut(data):
        return data[: len(data) * 6 // 10] + data[len(data) * 8 // 10 :]

    smeared = [None in delivered(rewrite(whole, position, cut), whole) for position in range(10, 20)]
    assert sum(smeared) <= 2  # The remaining bits occasionally form a valid frame.


def test_parameter_sets_are_read_from_the_container():
    with av.open(str(DOCS / "corridor.mp4")) as container:
        detector = GapDetector(container.streams[0].codec_context.extradata)
        packets = [bytes(packet) for packet in container.demux()]
    assert not any(map(detector.advance, packets))
    assert any(map(detector.advance, packets[:3] + packets[30:32]))


@pytest.mark.parametrize("position", range(10, 17))
def test_lost_frame_smears_no_reordered_frame(intact, position):
    whole = intact("ts", params="bframes=3:b-adapt=0")
    frames = delivered(rewrite(whole, position, EDITS["lost"]), whole)
    assert None not in frames
    assert {*range(10), *range(20, FRAMES)} <= {*frames}


@pytest.mark.parametrize("codec", ["libx264", "libx265"])
@pytest.mark.parametrize("position", [10, 14])
def test_lost_transport_packet_is_noticed(intact, tmp_path, codec, position):
    whole = intact("ts", codec)
    data = whole.read_bytes()
    packets = video_packets(data)
    starts = [index for index, at in enumerate(packets) if data[at + 1] & 0x40]
    assert starts[position + 1] - starts[position] >= 3  # The lost packet is neither the frame's first nor its last.
    at = packets[(starts[position] + starts[position + 1]) // 2]
    (damaged := tmp_path / "damaged.ts").write_bytes(data[:at] + data[at + TS_BYTES :])
    assert delivered(damaged, whole) == [*range(position), *range(20, FRAMES)]


@pytest.mark.parametrize("codec", ["libx264", "libx265"])
def test_segments_that_restart_their_counters_lose_only_their_last_frame(intact, tmp_path, codec):
    whole = intact("ts", codec)
    (joined := tmp_path / "joined.ts").write_bytes(3 * whole.read_bytes())
    frames = delivered(joined, whole)
    assert [frame for frame in frames if frame != FRAMES - 1] == 3 * [*range(FRAMES - 1)]


def test_stuck_counter_does_not_blind_the_camera(intact, tmp_path):
    whole = intact("ts")
    data = bytearray(whole.read_bytes())
    for at in video_packets(data):
        data[at + 3] &= 0xF0
    (stuck := tmp_path / "stuck.ts").write_bytes(data)
    assert {*range(GROUP, FRAMES)} <= {*delivered(stuck, whole)}


CUSTOM_MATRIX = "cqm4=" + ",".join(map(str, range(8, 24)))


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["h264", "mp4"])
@pytest.mark.parametrize(
    ("params", "options"),
    [
        ("bframes=0:keyint=100", {"profile": "baseline"}),
        ("bframes=3:b-adapt=0:b-pyramid=normal:open-gop=1", {}),
        ("bframes=2:interlaced=1:slices=3", {}),
        ("bframes=0:intra-refresh=1", {}),
        (f"bframes=0:{CUSTOM_MATRIX}", {"pixels": "yuv444p"}),
    ],
)
def test_intact_h264_loses_nothing_and_its_gaps_are_found(tmp_path, caplog, params, options, suffix):
    whole = record(tmp_path / f"whole.{suffix}", params=f"{params}:{QUICK['libx264']}", **options)
    assert len(read(whole)) == FRAMES
    assert not caplog.text
    with av.open(str(whole)) as container:
        detector = GapDetector(container.streams[0].codec_context.extradata)
        packets = [bytes(packet) for packet in container.demux()]
    assert any(map(detector.advance, packets[:2] + packets[7:9]))


def test_gap_detector_survives_garbage():
    rng = random.Random(1)
    for _ in range(2000):
        units = [bytes([rng.choice(b"\x67\x65\x41\x01")]) + rng.randbytes(rng.randrange(40)) for _ in range(4)]
        detector = GapDetector(rng.choice([b"", b"\1" + rng.randbytes(20)]))
        assert all(detector.advance(b"\0\0\1" + unit) in (True, False) for unit in units)
