"""Writing, rotation and recovery of the access log."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from edgecache.node import access_log
from edgecache.node.access_log import AccessLog
from edgecache.simulations.workloads.log import read_log

A, B, C = (bytes([letter]) * 32 for letter in b"abc")


class Clock:
    now = 1797584400.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def images(path: Path) -> list[bytes]:
    requests = read_log(path)
    return [requests.digest(image) for image in requests.images]


def test_simulations_read_the_log_of_several_runs_and_devices(tmp_path: Path, clock: Clock) -> None:
    path = tmp_path / "access.csv"
    for device in ("Tür, vorn", "till-2"):
        log = AccessLog(path, device, clock)
        log.record_requests([A, B])
        clock.now += 1.5
        log.record_requests([A])
        log.write()
        clock.now -= 0.5  # The clock is set back.
    requests = read_log(path)
    assert requests.times.tolist() == pytest.approx([0, 0, 1.5, 1.5, 1.5, 2.5])
    assert requests.devices.tolist() == [0, 0, 0, 1, 1, 1]
    assert images(path) == [A, B, A] * 2
    path.with_name("joined.csv").write_text(path.read_text() + "time,device,digest\n")
    assert len(read_log(path.with_name("joined.csv"))) == 6


def test_device_name_does_not_become_a_formula(tmp_path: Path, clock: Clock) -> None:
    log = AccessLog(path := tmp_path / "access.csv", "=1+1", clock)
    log.record_requests([A])
    log.write()
    assert path.read_text().splitlines()[1].split(",")[1] == "'=1+1"


def test_upload_after_miss_is_logged_once(tmp_path: Path, clock: Clock) -> None:
    log = AccessLog(tmp_path / "access.csv", "cam", clock)
    log.record_requests([A])
    log.record_misses([A])
    for digest in (A, B, A):
        log.record_upload(digest)
    log.write()
    assert images(tmp_path / "access.csv") == [A, B, A]


def test_log_rotates_on_size_limit_and_clock_jump(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(access_log, "FILE_BYTES_MAX", 200)
    log = AccessLog(tmp_path / "access.csv", "cam", clock)
    for digest in (A, B, C):
        log.record_requests([digest])
        log.write()
    assert (images(tmp_path / "access.1.csv"), images(tmp_path / "access.csv")) == ([A, B], [C])
    clock.now -= 3600
    log.record_requests([A])
    log.write()
    assert (images(tmp_path / "access.1.csv"), images(tmp_path / "access.csv")) == ([C], [A])


def test_partial_last_line_is_truncated(tmp_path: Path, clock: Clock) -> None:
    path = tmp_path / "access.csv"
    for _ in range(2):
        log = AccessLog(path, "cam", clock)
        log.record_requests([A])
        log.write()
        with path.open("a") as file:
            file.write("1797584")
    AccessLog(path, "cam", clock)._recover()
    assert images(path) == [A, A]


def test_full_disk_drops_rows_and_warns_once(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path, write, free_bytes = tmp_path / "access.csv", os.write, [40]
    monkeypatch.setattr(os, "write", lambda file, data: write(file, data[: free_bytes[0]]))
    log = AccessLog(path, "cam", clock)
    for digest in (A, B):
        log.record_requests([digest])
        log.write()
    assert path.read_bytes() == b""
    free_bytes[0] = 1000
    log.record_requests([C])
    log.write()
    assert images(path) == [C]
    assert [record.getMessage() for record in caplog.records] == [
        f"access log {path}: No space left on device: some requests were not logged"
    ]


def test_unrelated_file_is_not_modified(tmp_path: Path, clock: Clock) -> None:
    path = tmp_path / "photos.csv"
    path.write_text("name,size\na.jpg,1")
    log = AccessLog(path, "cam", clock)
    log.record_requests([A])
    log.write()
    assert path.read_text() == "name,size\na.jpg,1"


def test_close_flushes_remaining_rows(tmp_path: Path, clock: Clock) -> None:
    log = AccessLog(tmp_path / "access.csv", "cam", clock)
    log.start()
    log.record_requests([A])
    log.close()
    assert images(tmp_path / "access.csv") == [A]
