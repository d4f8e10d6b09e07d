"""Tests that HTTP responses without a length are told apart as live streams and files."""

from __future__ import annotations

import functools
import io
import itertools
from types import SimpleNamespace

import pytest
from edgecache.client.errors import Unreadable
from edgecache.client.video.capture import connector, liveness
from edgecache.client.video.capture.camera import Camera
from edgecache.client.video.capture.sources import parse_source

from tests.client.video.films import CORRIDOR, STREET, film
from tests.client.video.web_camera import web_camera

from .helpers import Reader, read

av = pytest.importorskip("av")

STREAMS = {
    "fragmented mp4": ("mp4", {"movflags": "empty_moov+default_base_moof+frag_every_frame"}),
    "mp4 with a first fragment in its header": ("mp4", {"movflags": "frag_keyframe"}),
    "flv": ("flv", {}),
    "avi": ("avi", {}),
}


@functools.cache
def mux(name, count):
    """Return what a muxer sends when it cannot go back to fill in the duration."""
    kind, options = STREAMS[name]
    file = io.BytesIO()
    with av.open(SimpleNamespace(write=file.write), "w", kind, options) as container:
        stream = container.add_stream("libx264", 10, {"g": "10", "tune": "zerolatency"}, width=32, height=32)
        for _ in range(count):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(CORRIDOR[:32, :32].copy(), "rgb24")))
        container.mux(stream.encode())
    return file.getvalue()


@pytest.fixture
def pace(monkeypatch):
    """Makes a backlog of packets arrive at once, and the others at `speed` times real time."""

    def set_speed(speed, backlog=0, open_s=0):
        opening = itertools.count(step=open_s)
        monkeypatch.setattr(connector, "time", SimpleNamespace(monotonic=lambda: next(opening)))
        clock = itertools.chain([0] * backlog, itertools.count(step=0.1 / speed))
        monkeypatch.setattr(liveness, "time", SimpleNamespace(monotonic=lambda: next(clock)))

    return set_speed


def read_file(body):
    with web_camera(lambda _: [body]) as url:
        return [frame.time for frame in Camera(parse_source(url), 1, Reader()).read()]


@pytest.mark.parametrize("backlog", [0, 50])
@pytest.mark.parametrize("name", STREAMS)
def test_stream_in_real_time_is_live_and_reconnects(pace, name, backlog):
    pace(1, backlog)
    data, requests = mux(name, 100), []
    with web_camera(lambda path: requests.append(path) or [data]) as url:
        frames = read(url, 15, 1, reader := Reader())
    assert min(frame.time for frame in frames) > 1e9
    assert (reader.latest_only, len(requests)) == (True, 2)


@pytest.mark.parametrize(("seconds", "open_s"), [(2, 2), (5, 5), (5, 3)])
def test_flv_camera_that_hangs_up_while_it_is_opened_is_live(pace, seconds, open_s):
    pace(1000, open_s=open_s)
    data, requests = mux("flv", 10 * seconds), []
    with web_camera(lambda path: requests.append(path) or [data]) as url:
        frames = read(url, seconds + 2, 1)
    assert min(frame.time for frame in frames) > 1e9
    assert len(requests) > 1


def test_short_file_that_is_slow_to_open_is_a_file(pace, tmp_path):
    pace(1000, open_s=5)
    with_duration = film(tmp_path / "a.flv", [CORRIDOR[:32, :32]] * 40, codec="h264").read_bytes()
    for data in (with_duration, mux("fragmented mp4", 40)):
        assert read_file(data) == pytest.approx(range(4))


@pytest.mark.slow
@pytest.mark.parametrize(("speed", "seconds"), [(1000, 10), (2, 10), (2, 40)])
@pytest.mark.parametrize("name", STREAMS)
def test_faster_stream_is_a_file(pace, name, speed, seconds):
    pace(speed)
    assert read_file(mux(name, 10 * seconds)) == pytest.approx(range(seconds))


@pytest.mark.parametrize("seconds", [10, 40])
@pytest.mark.parametrize("suffix", ["mkv", "flv"])
def test_slow_download_with_a_true_duration_is_a_file(pace, tmp_path, suffix, seconds):
    pace(0.5)
    data = film(tmp_path / f"a.{suffix}", [CORRIDOR[:32, :32]] * 10 * seconds, codec="h264").read_bytes()
    assert read_file(data) == pytest.approx(range(seconds))
    with pytest.raises(Unreadable):
        read_file(data[: len(data) // 2])


@pytest.mark.parametrize("bound", ["LOOKAHEAD_PACKETS_MAX", "LOOKAHEAD_BYTES_MAX"])
def test_full_lookahead_loses_no_frame(pace, monkeypatch, bound):
    pace(1)
    monkeypatch.setattr(liveness, bound, 5)
    assert read_file(mux("flv", 100)) == pytest.approx(range(10))


def test_endless_source_delivers_each_video_once(tmp_path):
    first, second = (film(tmp_path / "a.mkv", [scene] * 20).read_bytes() for scene in (CORRIDOR, STREET))
    responses = iter([first, first, None, second])
    with web_camera(lambda _: next(responses)) as url:
        frames = read(url, 4, 1, reader := Reader(), is_endless=True)
    assert [frame.time for frame in frames] == [0, 1, 0, 1]
    assert frames[0].digest() != frames[2].digest()
    assert reader.waits == [1, 2, 4]
