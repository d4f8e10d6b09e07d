"""Tests for cameras that stall, restart, send in bursts or bend their protocol."""

from __future__ import annotations

import errno
import io
import itertools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from edgecache.client.errors import Unreadable
from edgecache.client.video.capture import camera
from edgecache.client.video.capture.containers import describe_error
from edgecache.client.video.capture.sources import parse_source
from edgecache.client.video.capture.threaded_iterator import ThreadedIterator

from tests.client.video.films import CORRIDOR, film
from tests.client.video.web_camera import web_camera

from .helpers import JPEG, Reader, read

av = pytest.importorskip("av")
BOUNDARY = b"--frame\r\n"


def part(length: int = len(JPEG), data: bytes = JPEG) -> bytes:
    return b"Content-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n%s\r\n" % (length, data)


MJPEG = {
    "valid": BOUNDARY + part(),
    "no first boundary": part() + BOUNDARY,
    "length too small": BOUNDARY + part(len(JPEG) // 2),
    "length too large": BOUNDARY + part(len(JPEG) + 50),
    "no headers": BOUNDARY + b"\r\n" + JPEG + b"\r\n",
    "no framing": JPEG,
    "no end markers": BOUNDARY + part(len(JPEG) - 2, JPEG[:-2]),
    "truncated frames": BOUNDARY + part() + BOUNDARY + part(2000, JPEG[:2000]),
}


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/stream", "/video.jpg"])
@pytest.mark.parametrize("flaw", MJPEG)
def test_imperfect_mjpeg_gives_intact_frames(flaw: str, path: str, caplog: pytest.LogCaptureFixture) -> None:
    with web_camera(lambda _: itertools.repeat(MJPEG[flaw]), "multipart/x-mixed-replace;boundary=frame") as url:
        frames = read(url + path, 5, reader=(reader := Reader()))
    assert all(np.abs(frame.pixels() - CORRIDOR.astype(int)).mean() < 8 for frame in frames)
    assert (reader.waits, caplog.text) == ([], "")


@pytest.mark.parametrize("path", ["/snapshot", "/snap.jpg", "/snap.jpg?channel=1"])
@pytest.mark.parametrize("has_length", [True, False])
def test_snapshot_url_is_polled(path: str, has_length: bool, caplog: pytest.LogCaptureFixture) -> None:
    body, requests = JPEG if has_length else [JPEG], []
    with web_camera(lambda path: requests.append(path) or body, "image/jpeg") as url:
        frames = read(url + path, 3, 0.001, reader := Reader())
    assert requests == [path] * 3
    assert frames[0].time > 1e9
    assert reader.waits == pytest.approx([1000, 1000], abs=60)
    assert not caplog.text


def test_outage_backs_off_and_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    responses = iter([JPEG, *[None] * 7, JPEG])
    with web_camera(lambda _: next(responses)) as url:
        read(url, 2, reader=(reader := Reader()))
    assert reader.waits[1:] == [1, 2, 4, 8, 16, 30, 30]
    assert [message.split()[-2] for message in caplog.messages] == ["trying", "frames"]
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize("path", ["/", "/snap.jpg"])
def test_web_page_is_rejected(path: str) -> None:
    with web_camera(lambda _: b"<html>Log in" * 50, "text/html") as url, pytest.raises(Unreadable, match="not a video"):
        read(url + path, 1)


def test_unknown_host_is_explained() -> None:
    error = av.error.OSError(errno.EIO, "Input/output error")
    assert describe_error(error, parse_source("rtmp://camera/live")) == "no such host, or no stream there"


def transport_stream(video_frames: int, *, declares_video: bool = True) -> bytes:
    """Return 6 s of sound, of which the start has video."""
    with av.open(file := io.BytesIO(), "w", "mpegts") as container:
        sound = container.add_stream("mp2", rate=16000, layout="mono", bit_rate=32000)
        if declares_video:
            video = container.add_stream("mpeg2video", rate=25, width=160, height=120)
        for _ in range(video_frames):
            container.mux(video.encode(av.VideoFrame.from_ndarray(CORRIDOR, "rgb24")))
        silence = av.AudioFrame.from_ndarray(np.zeros((1, 96000), np.int16), "s16", "mono")
        silence.rate, silence.pts = 16000, 0
        container.mux(sound.encode(silence))
    return file.getvalue()


def test_sound_without_video_is_an_outage(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    clock = itertools.count(step=0.01)
    monkeypatch.setattr(camera, "time", SimpleNamespace(monotonic=lambda: next(clock), time=lambda: 0))
    stalling = itertools.chain([transport_stream(10)], itertools.repeat(transport_stream(0)))
    responses = iter([stalling, [transport_stream(0, declares_video=False)], [transport_stream(30)]])
    with web_camera(lambda _: next(responses)) as url:
        read(url, 15)
    assert [message.partition(": ")[2] for message in caplog.messages] == [
        "no frame received for 10 s; trying again",
        "contains no video stream; trying again",
        "receiving frames again",
    ]


@pytest.fixture
def joined_late(monkeypatch):
    """Returns H.264 in MPEG-TS that lacks its first key frame. Each packet takes a second to arrive."""
    now = [0.0]
    decode = camera.VideoTrack.decode

    def decode_slowly(track, packet):
        now[0] += 1
        return decode(track, packet)

    monkeypatch.setattr(camera.VideoTrack, "decode", decode_slowly)
    monkeypatch.setattr(camera, "time", SimpleNamespace(monotonic=lambda: now[0], time=lambda: 0))

    def make_stream(interval, count):
        options = {"g": str(interval), "sc_threshold": "0", "tune": "zerolatency"}
        with av.open(file := io.BytesIO(), "w", "mpegts") as container:
            video = container.add_stream("libx264", 25, options, width=32, height=32)
            for number in range(count):
                packets = video.encode(av.VideoFrame.from_ndarray(CORRIDOR[:32, :32].copy(), "rgb24"))
                container.mux(packets if number else [])
        return [file.getvalue()]

    return make_stream


@pytest.mark.parametrize(("interval", "warnings"), [(5, 0), (40, 1), (290, 1)])
def test_camera_starts_at_its_next_key_frame(joined_late, interval, warnings, caplog):
    stream, requests = joined_late(interval, interval + 5), []
    with web_camera(lambda path: requests.append(path) or stream) as url:
        read(url, 3)
    assert len(requests) == 1
    assert caplog.text.count("waiting up to 300 s for a key frame") == warnings


@pytest.mark.parametrize(
    ("count", "problem"), [(320, "video arrived for 300 s without a key frame"), (20, "stopped before its first key")]
)
def test_missing_key_frame_is_named_as_the_cause(joined_late, count, problem):
    stream = joined_late(310, count)
    with web_camera(lambda _: stream) as url, pytest.raises(Unreadable, match=f"{problem}.*key frame interval"):
        read(url, 1)


def test_key_frames_that_do_not_decode_are_not_blamed_on_the_interval(joined_late, monkeypatch):
    stream, decode = joined_late(5, 100), camera.VideoTrack.decode
    monkeypatch.setattr(camera.VideoTrack, "decode", lambda *arguments: list(decode(*arguments))[:0])
    with web_camera(lambda _: stream) as url, pytest.raises(Unreadable, match="no frame received for 30 s"):
        read(url, 1)


def test_live_playlist_is_sampled_by_timestamp(tmp_path: Path) -> None:
    scenes = [np.full((32, 32, 3), number, np.uint8) for number in range(200)]
    segment = film(tmp_path / "0.ts", scenes, 25, codec="h264", qp="0").read_bytes()
    playlist = b"#EXTM3U\n#EXT-X-TARGETDURATION:8\n#EXT-X-MEDIA-SEQUENCE:0\n#EXTINF:8,\n0.ts\n"
    with web_camera(lambda path: segment if path == "/0.ts" else playlist) as url:
        frames = read(url + "/live.m3u8", 5, 1, reader := Reader())
    assert [frame.pixels().mean() for frame in frames] == pytest.approx(range(0, 125, 25), abs=3)
    assert (reader.latest_only, reader.hold_s) == (True, 0.75)


async def test_burst_waits_for_a_consumer_that_keeps_up() -> None:
    def burst(reader: ThreadedIterator[int]) -> Any:
        reader.latest_only, reader.hold_s = True, 60
        yield from range(50)

    reader = ThreadedIterator(burst)
    assert [await reader.get() for _ in range(51)] == [*range(50), None]
