"""Tests for `Client.watch` with generated videos, cameras and directories."""

from __future__ import annotations

import asyncio
import logging
import shutil
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from edgecache import Client, NoNodeAnswers, Overloaded, SyncClient
from edgecache.client.errors import Unreadable
from edgecache.client.video import watch
from edgecache.client.video.capture import camera as cameras
from edgecache.client.video.capture import folder
from edgecache.compat import aio
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import digest_of
from PIL import Image

from tests import forks
from tests.client.video.films import CORRIDOR, STREET, film
from tests.client.video.rtsp import RtspCamera
from tests.client.video.web_camera import REFUSING

from .helpers import MINE, NOWHERE, encode

if TYPE_CHECKING:
    from tests.fixtures import Connect

pytest.importorskip("av", reason="films need PyAV")


@pytest.fixture(scope="module")
def corridor(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Ten seconds of a corridor, and one of a street."""
    return film(tmp_path_factory.mktemp("video") / "corridor.mp4", [CORRIDOR] * 100 + [STREET] * 10)


async def test_video_is_sampled_to_the_end_at_the_requested_rate(corridor: Path) -> None:
    async with Client(NOWHERE, **MINE) as cache:
        watched = cache.watch(corridor, fps=5, promise=0.99)
        frames = [frame async for frame in watched]
    assert [frame.time for frame in frames] == pytest.approx([number / 5 for number in range(55)], abs=0.01)
    assert frames[0].how == "encoded"
    assert frames[50].how == "encoded"
    assert sum(frame.how == "reused" for frame in frames) >= 40
    own = {frame.digest for frame in frames if frame.how == "encoded"}
    assert {frame.features.reused_from for frame in frames} <= own | {None}
    assert frames[20].image.shape == CORRIDOR.shape
    assert np.abs(frames[20].image.astype(int) - CORRIDOR).mean() < 20
    assert (watched.stats.frames, watched.stats.broken, watched.dropped) == (55, 0, 0)


async def test_frame_digest_matches_the_digest_of_its_image(node, connect: Connect, corridor: Path) -> None:
    cache = await connect(node)
    async for frame in cache.watch(corridor, fps=1):
        found = await cache.get(frame.digest)
        assert found is not None or frame.how == "reused"
        assert (await cache.encode(frame.image)).key.digest.hex() == frame.digest


async def test_other_clients_find_reused_frames_through_links(node, connect: Connect, tmp_path: Path) -> None:
    noise = np.random.default_rng(1).integers(0, 2, (20, *CORRIDOR.shape), np.uint8)  # Every frame gets its own digest.
    corridor = film(tmp_path / "noisy.mkv", CORRIDOR + noise, 5, codec="ffv1", pixels="bgr0")
    cache, other = await connect(node, **MINE), await connect(node, encoder="mine", version="1")
    reused = 0
    async for frame in cache.watch(corridor, links=True):
        if frame.how == "reused" and await other.get(frame.digest) is None:
            found = await other.get(frame.digest, reuse=0.99)
            assert found is not None
            assert found.reused_from == frame.features.reused_from
            reused += 1
    assert reused > 5


@pytest.mark.parametrize(
    "options",
    [
        {"codec": "mjpeg", "pixels": "yuvj420p"},
        {"codec": "ffv1", "pixels": "yuv420p10le"},
        {"codec": "mpeg4", "times": [0, 1, 2, 50, 51, 52]},
        {"codec": "mpeg4", "flags": "+ildct+ilme"},
    ],
)
async def test_unusual_videos_are_decoded(tmp_path: Path, options: dict[str, Any]) -> None:
    path = film(tmp_path / "film.mkv", [CORRIDOR.transpose(1, 0, 2)] * 6, **options)  # portrait
    async with Client(NOWHERE, encode=lambda image: np.ones((1, 2)), encoder="mine") as cache:
        frames = [frame async for frame in cache.watch(path, fps=10)]
    assert len(frames) == 6
    assert frames[0].image.shape == (160, 120, 3)


async def test_stream_without_timestamps_uses_its_nominal_rate(tmp_path: Path) -> None:
    path = film(tmp_path / "film.h264", [CORRIDOR] * 50, 25, codec="h264")
    async with Client(NOWHERE, **MINE) as cache:
        frames = [frame async for frame in cache.watch(path, fps=5)]
    assert [frame.time for frame in frames] == pytest.approx([number / 5 for number in range(10)])


async def test_video_may_change_size_and_restart_timestamps(tmp_path: Path) -> None:
    parts = [
        film(tmp_path / f"{number}.ts", [scene] * 10, 25, codec="mpeg2video")
        for number, scene in enumerate([CORRIDOR, np.kron(STREET, np.ones((2, 2, 1), np.uint8))])
    ]
    (tmp_path / "both.ts").write_bytes(b"".join(part.read_bytes() for part in parts))
    async with Client(NOWHERE, encode=lambda image: np.ones((1, 2)), encoder="mine") as cache:
        frames = [frame async for frame in cache.watch(tmp_path / "both.ts", fps=25)]
    assert {frame.image.shape for frame in frames} == {(120, 160, 3), (240, 320, 3)}
    times = [frame.time for frame in frames]
    assert times == sorted(times)
    assert len(frames) >= 18


async def test_invalid_video_raises_a_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import av

    (tmp_path / "text.mp4").write_text("no film " * 100)
    (tmp_path / "empty.mp4").touch()
    whole = film(tmp_path / "whole.mp4", [CORRIDOR] * 9).read_bytes()
    (tmp_path / "cut.mp4").write_bytes(whole[: len(whole) // 2])
    with av.open(str(tmp_path / "sound.wav"), "w") as container:
        stream = container.add_stream("pcm_s16le", rate=8000)
        sound = av.AudioFrame.from_ndarray(np.zeros((1, 800), np.int16), "s16", "mono")
        sound.rate = 8000
        container.mux(stream.encode(sound))
    async with Client(NOWHERE, **MINE) as cache:
        for name, reason in {
            "text.mp4": "not a video or an image",
            "empty.mp4": "not a video or an image",
            "cut.mp4": "the video is truncated or still being written",
            "sound.wav": "contains no video stream",
        }.items():
            with pytest.raises(Unreadable, match=reason):
                await anext(cache.watch(tmp_path / name))
        with pytest.raises(Unreadable, match="Connection refused") as refusal:
            await anext(cache.watch(f"rtsp://admin:hunter2@{REFUSING}/live"))
        assert "hunter2" not in f"{refusal.value} {refusal.value.path} {refusal.value.__cause__}"
        with pytest.raises(Unreadable, match="not a video capture device"):
            await anext(cache.watch("/dev/null"))
        with pytest.raises(InvalidValue, match="fps 0"):
            cache.watch(tmp_path, fps=0)
        monkeypatch.setitem(sys.modules, "av", None)
        with pytest.raises(InvalidValue, match=r"pip install .*'av"):
            await anext(cache.watch(tmp_path / "text.mp4"))


async def test_sync_watch_is_iterable(corridor: Path) -> None:
    def scenario() -> None:
        with SyncClient(NOWHERE, **MINE) as cache:
            watched = cache.watch(corridor, fps=5)
            assert len(list(watched)) == watched.stats.frames == 55
            again = cache.watch(corridor)
            assert next(again).how in ("reused", "encoded")
            again.close()
            assert list(again) == []

    await asyncio.to_thread(scenario)


async def test_first_frame_raises_without_a_node(corridor: Path) -> None:
    async with Client(NOWHERE) as cache:
        with pytest.raises(NoNodeAnswers):
            await anext(cache.watch(corridor))


async def test_new_files_in_a_directory_are_delivered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folder, "POLL_INTERVAL_S", 0.02)
    shots = tmp_path / "shots"
    shots.mkdir()
    for name in ("1.png", "2.png"):
        Image.fromarray(CORRIDOR).save(shots / name)
    (shots / "notes.txt").write_text("not an image")
    async with Client(NOWHERE, encode=lambda data: encode(Image.open(_file(data))), encoder="mine") as cache:
        watched = cache.watch(shots)
        first = [await anext(watched), await anext(watched)]
        Image.fromarray(STREET).save(shots / "0.png")
        first.append(await anext(watched))
        shutil.copy(shots / "0.png", shots / "1.png")  # The camera overwrites its last image.
        first.append(await anext(watched))
        assert [Path(frame.file or "").name for frame in first] == ["1.png", "2.png", "0.png", "1.png"]
        assert first[2].digest == digest_of((shots / "0.png").read_bytes()).hex()
        watched.close()
        with pytest.raises(StopAsyncIteration):
            await anext(watched)


def _file(data: bytes) -> Any:
    import io

    return io.BytesIO(data)


# -- cameras ----------------------------------------------------------------------------------------------------


class Camera:
    """Sends images over HTTP, as many cameras do, until it is cut off."""

    def __init__(self) -> None:
        self.scene = CORRIDOR
        self.calls = 0
        self.is_cut = asyncio.Event()
        self.pause_s = 0.01

    async def send(self, request: web.Request) -> web.StreamResponse:
        import io

        self.calls += 1
        response = web.StreamResponse(headers={"Content-Type": "multipart/x-mixed-replace; boundary=frame"})
        await response.prepare(request)
        while not self.is_cut.is_set():
            jpeg = io.BytesIO()
            Image.fromarray(self.scene).save(jpeg, "JPEG", quality=95)
            head = f"--frame\r\nContent-Type: image/jpeg\r\nContent-Length: {jpeg.tell()}\r\n\r\n"
            await response.write(head.encode() + jpeg.getvalue() + b"\r\n")
            await asyncio.sleep(self.pause_s)
        self.is_cut.clear()
        return response


@pytest.fixture
async def camera() -> Any:
    sender = Camera()
    application = web.Application()
    application.router.add_get("/video", sender.send)
    server = TestServer(application)
    await server.start_server()
    sender.url = str(server.make_url("/video")).replace("://", "://admin:hunter2@")
    yield sender
    sender.is_cut.set()
    await server.close()


async def test_reconnects_after_a_camera_disconnects(
    camera: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cameras, "BACKOFF_INITIAL_S", 0.05)
    async with Client(NOWHERE, **MINE) as cache:
        watched = cache.watch(camera.url, fps=50)
        before = [await anext(watched) for _ in range(5)]
        camera.is_cut.set()
        while camera.calls == 1:
            await anext(watched)
        assert (await anext(watched)).time > before[0].time > 1e9
        watched.close()
    assert "trying again" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.slow
async def test_reconnects_after_a_camera_times_out(
    camera: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cameras, "BACKOFF_INITIAL_S", 0.05)
    monkeypatch.setattr(cameras, "READ_TIMEOUT_S", 0.5)
    async with Client(NOWHERE, **MINE) as cache:
        watched = cache.watch(camera.url, fps=50)
        await anext(watched)
        camera.pause_s = 60
        while camera.calls == 1:
            await aio.wait_for(anext(watched), 20)
        watched.close()
    assert "no frame received for 0.5 s; trying again" in caplog.text


async def test_http_video_is_read_completely(corridor: Path) -> None:
    application = web.Application()
    application.router.add_static("/", corridor.parent)
    server = TestServer(application)
    await server.start_server()
    async with Client(NOWHERE, **MINE) as cache:
        watched = cache.watch(str(server.make_url("/corridor.mp4")))
        assert len([frame async for frame in watched]) == 55
        assert watched.dropped == 0
    await server.close()


@pytest.mark.slow
async def test_a_slow_encoder_drops_frames_and_never_lags(camera: Any) -> None:
    async def slow(image: Any) -> Any:
        await asyncio.sleep(0.3)
        return np.random.default_rng().random((4, 8))

    async with Client(NOWHERE, encode=slow, encoder="mine") as cache:
        watched = cache.watch(camera.url, fps=50)
        times = [(await anext(watched)).time for _ in range(4)]
        assert watched.dropped > 5
        assert np.diff(times).min() > 0.2
        watched.close()


async def test_waits_for_an_unreachable_node(
    corridor: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(watch, "_BACKOFF_INITIAL_S", 0.01)
    caplog.set_level(logging.WARNING)
    async with Client(NOWHERE, **MINE) as cache:
        stream, calls = cache.stream("door"), 0
        original = stream.encode_lazily

        async def sometimes(*arguments: Any, **options: Any) -> Any:
            nonlocal calls
            calls += 1
            if calls in (2, 3):
                raise NoNodeAnswers("nobody there")
            return await original(*arguments, **options)

        monkeypatch.setattr(stream, "encode_lazily", sometimes)
        assert len([frame async for frame in cache.watch(corridor, name="door")]) == 55
    assert caplog.text.count("nobody there; trying again") == 1


async def test_watch_survives_an_interruption_of_rtsp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cameras, "BACKOFF_INITIAL_S", 0.05)
    camera = RtspCamera(film(tmp_path / "corridor.ts", [CORRIDOR] * 50, 25, codec="mpeg2video"), "hunter2#/?@")
    port = await camera.start()
    async with Client(NOWHERE, **MINE) as cache:
        with pytest.raises(Unreadable, match="authentication failed; check the user name and password"):
            await anext(cache.watch(f"rtsp://admin:wrong@127.0.0.1:{port}/live"))
        watched = cache.watch(f"rtsp://admin:hunter2#/?@@127.0.0.1:{port}/live", fps=50)
        first = await anext(watched)
        assert first.image.shape == CORRIDOR.shape
        camera.cut()
        while camera.plays == 1:
            await anext(watched)
        assert (await anext(watched)).how in ("encoded", "reused")
        watched.close()
    assert f"rtsp://127.0.0.1:{port}: " in caplog.text
    assert "hunter2" not in caplog.text
    await camera.close()


# This needs its own process, because PyAV blocks all other threads while it waits for a client.
SERVER = """
import sys
from tests.client.video.films import CORRIDOR, film
for _ in range(10):  # A busy reader may consume a whole session before it sees the first interruption.
    film(sys.argv[1], [CORRIDOR] * 30, codec="flv", waits_s=60)
"""


async def test_an_rtmp_stream_is_watched_through_an_interruption(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cameras, "BACKOFF_INITIAL_S", 0.05)
    pytest.importorskip("av", minversion="18")  # Earlier releases can read RTMP but cannot serve it.
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        url = f"rtmp://127.0.0.1:{free.getsockname()[1]}/live/hunter2"
    command = forks.EDGECACHE.python, "-c", SERVER, url
    server = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.DEVNULL)
    async with Client(NOWHERE, **MINE) as cache:
        frame = None
        while frame is None:
            watched = cache.watch(url, fps=50)
            with suppress(Unreadable):  # The server is not listening yet.
                frame = await anext(watched)
        assert frame.image.shape == CORRIDOR.shape
        while "trying again" not in caplog.text:
            await anext(watched)
        assert (await anext(watched)).how in ("encoded", "reused")
        watched.close()
    server.kill()
    await server.wait()
    assert "hunter2" not in caplog.text


async def test_search_finds_the_file_and_offset_of_a_frame(connect, node, corridor):
    async with await connect(node, **MINE) as cache:
        frames = [frame async for frame in cache.watch(corridor, fps=2, name="door")]
    async with Client(node.url) as cache:
        names = {entry.digest[7:]: [label.name for label in entry.labels] async for entry in cache.entries()}
    street = next(frame for frame in frames if frame.time >= 10)
    assert (names[frames[0].digest], names[street.digest]) == ([f"{corridor} at 0.0 s"], [f"{corridor} at 10.0 s"])


async def test_overloaded_encoder_delays_even_the_first_frame_instead_of_failing_it(corridor, caplog) -> None:
    refusals = [Overloaded(503, "the encoder is overloaded", 0.001)] * 3

    async def refuse_at_first(call):
        if refusals:
            raise refusals.pop()
        return await call()

    async with Client(NOWHERE, **MINE) as cache:
        watched = cache.watch(corridor)
        watched.wrap_encodes(refuse_at_first)
        assert (await anext(watched)).time == 0
        watched.close()
    assert caplog.text.count("the encoder is overloaded") == 1
