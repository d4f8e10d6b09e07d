"""Tests for watching a directory, on a fake clock."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from edgecache.client.video.capture import folder
from edgecache.client.video.capture.folder import Folder

from tests.client.video.films import CORRIDOR, STREET, film
from tests.client.video.web_camera import jpeg

pytest.importorskip("av")

NOW = 1_800_000_000


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=NOW)
    clock.time = clock.monotonic = lambda: clock.now
    monkeypatch.setattr(folder, "time", clock)
    return clock


def poll(watched: Folder, after_scan: Callable[[], object] = lambda: None) -> list[Any]:
    """Return the frames of one scan."""

    def wait(seconds: float) -> bool:
        if seconds:
            after_scan()
        return bool(seconds)

    return list(watched.read(wait))


def write(path: Path, data: bytes, modified_at: float) -> None:
    path.write_bytes(data)
    os.utime(path, (modified_at, modified_at))


def test_slow_consumer_does_not_delay_the_next_scan(tmp_path: Path, clock: SimpleNamespace) -> None:
    (tmp_path / "1.jpg").write_bytes(jpeg(CORRIDOR))
    waits: list[float] = []
    for _ in Folder(str(tmp_path), 5).read(lambda seconds: waits.append(seconds) or len(waits) < 2):
        clock.now += 100
    assert (clock.now, waits) == (NOW + 100, [folder.POLL_INTERVAL_S, 0])


def test_constantly_overwritten_image_is_read_whenever_it_is_complete(tmp_path: Path) -> None:
    watched, path, data = Folder(str(tmp_path), 5), tmp_path / "latest.jpg", jpeg(STREET)
    path.write_bytes(jpeg(CORRIDOR))
    assert poll(watched, lambda: path.write_bytes(data[:1000])) == []
    assert [frame.encoder_input() for frame in poll(watched, lambda: path.write_bytes(data))] == [data]
    assert poll(watched) == []


def test_recordings_are_dated_and_broken_ones_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    data = film(path := tmp_path / "2.MP4", [CORRIDOR] * 20).read_bytes()
    write(tmp_path / "1.mp4", data[:500], NOW - 60)
    write(path, data, NOW - 60)
    watched = Folder(str(tmp_path), 1)
    frames = [(frame.file, frame.time, frame.offset_s) for frame in poll(watched) + poll(watched)]
    assert frames == [(str(path), NOW - 62, 0), (str(path), NOW - 61, 1)]
    assert caplog.text.count("1.mp4: the video is truncated") == 1


def test_recording_resumes_if_it_grows_and_restarts_if_replaced(tmp_path: Path, clock: SimpleNamespace) -> None:
    watched, path, offsets = Folder(str(tmp_path), 1), tmp_path / "1.mkv", []
    for scenes in ([CORRIDOR] * 20, [CORRIDOR] * 40, [STREET] * 50):
        write(path, film(path, scenes).read_bytes(), clock.now + 3600)  # The recorder's clock is ahead.
        assert poll(watched) == []
        clock.now += 10
        offsets.append([frame.offset_s for frame in poll(watched)])
    assert offsets == [[0, 1], [2, 3], [0, 1, 2, 3, 4]]


def test_skipped_files_are_reported_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    watched = Folder(str(tmp_path), 5)
    poll(watched)
    (tmp_path / "a.livp").touch()
    assert poll(watched) == poll(watched) == []
    assert caplog.messages == [f"{tmp_path}: skipped 1 file not recognized as an image: 1 .livp"]
