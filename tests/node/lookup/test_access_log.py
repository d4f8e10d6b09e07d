"""Writing, rotation and recovery of the access log."""

from __future__ import annotations

import csv
import errno
import os
from pathlib import Path

import pytest
from edgecache.node.lookup import access_log
from edgecache.node.lookup.access_log import AccessLog, AccessRecorder
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.links import thumbnail_identity
from edgecache.simulations.workloads.log import read_log

A, B, C = (bytes([letter]) * 32 for letter in b"abc")
MODEL = EncoderIdentity.declared("model", "1")
OLD_LOG = f"time,device,digest\n1797584399.000,cam,{A.hex()}\n"


class Clock:
    now = 1797584400.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def record(log):
    return AccessRecorder(log, size_of=lambda key: 0)


def images(path: Path) -> list[bytes]:
    requests = read_log(path)
    return [requests.digest(image) for image in requests.images]


def test_simulations_read_the_log_of_several_runs_and_devices(tmp_path: Path, clock: Clock) -> None:
    path = tmp_path / "access.csv"
    for device in ("Tür, vorn", "till-2"):
        log = AccessLog(path, device, clock)
        record(log).record_requests([A, B], MODEL)
        clock.now += 1.5
        record(log).record_requests([A], MODEL)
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
    record(log).record_requests([A], MODEL)
    log.write()
    assert path.read_text().splitlines()[1].split(",")[1] == "'=1+1"


def test_upload_after_miss_is_logged_once(tmp_path: Path, clock: Clock) -> None:
    log = AccessLog(tmp_path / "access.csv", "cam", clock)
    recorder = record(log)
    recorder.record_misses([A], MODEL)
    for digest in (A, B, A):
        recorder.record_upload(digest, MODEL)
    log.write()
    assert images(tmp_path / "access.csv") == [A, B, A]


def test_log_rotates_on_size_limit_and_clock_jump(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(access_log, "FILE_BYTES_MAX", 240)
    log = AccessLog(tmp_path / "access.csv", "cam", clock)
    for digest in (A, B, C):
        record(log).record_requests([digest], MODEL)
        log.write()
    assert (images(tmp_path / "access.1.csv"), images(tmp_path / "access.csv")) == ([A, B], [C])
    clock.now -= 3600
    record(log).record_requests([A], MODEL)
    log.write()
    assert (images(tmp_path / "access.1.csv"), images(tmp_path / "access.csv")) == ([C], [A])


def test_partial_last_line_is_truncated(tmp_path: Path, clock: Clock) -> None:
    path = tmp_path / "access.csv"
    for _ in range(2):
        log = AccessLog(path, "cam", clock)
        record(log).record_requests([A], MODEL)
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
        record(log).record_requests([digest], MODEL)
        log.write()
    assert path.read_bytes() == b""
    free_bytes[0] = 1000
    record(log).record_requests([C], MODEL)
    log.write()
    assert images(path) == [C]
    assert [record.getMessage() for record in caplog.records] == [
        f"access log {path}: No space left on device: some requests were not logged"
    ]


def test_unrelated_file_is_not_modified(tmp_path: Path, clock: Clock) -> None:
    path = tmp_path / "photos.csv"
    path.write_text("name,size\na.jpg,1")
    log = AccessLog(path, "cam", clock)
    record(log).record_requests([A], MODEL)
    log.write()
    assert path.read_text() == "name,size\na.jpg,1"


def test_close_flushes_remaining_rows(tmp_path: Path, clock: Clock) -> None:
    log = AccessLog(tmp_path / "access.csv", "cam", clock)
    log.start()
    record(log).record_requests([A], MODEL)
    log.close()
    assert images(tmp_path / "access.csv") == [A]


def column(path, name):
    with path.open(newline="") as file:
        return [row[name] for row in csv.DictReader(file)]


def test_encoders_differ_by_name_version_and_weights_and_stay_text(tmp_path, clock):
    log = AccessLog(path := tmp_path / "access.csv", "cam", clock)
    weights = [EncoderIdentity("model", "1", fingerprint) for fingerprint in (A, B)]
    others = [EncoderIdentity.declared("model", "2"), EncoderIdentity.declared('=HYPERLINK("a","b")', "1")]
    for encoder in (MODEL, *weights, *others, thumbnail_identity(MODEL), MODEL):
        record(log).record_requests([A], encoder)
    log.write()
    assert column(path, "encoder") == [
        "model@1", "model@1~61616161", "model@1~62626262", "model@2", '\'=HYPERLINK("a","b")@1', "model@1",
    ]  # fmt: skip
    assert read_log(path).images.tolist() == [0, 1, 2, 3, 4, 0]


def test_upload_for_another_encoder_is_a_new_request(tmp_path, clock):
    log = AccessLog(path := tmp_path / "access.csv", "cam", clock)
    recorder = record(log)
    recorder.record_misses([A], MODEL)
    recorder.record_upload(A, EncoderIdentity.declared("other", "1"))
    recorder.record_upload(A, MODEL)
    log.write()
    assert column(path, "encoder") == ["model@1", "other@1"]


def append_after_restart(path, clock):
    log = AccessLog(path, "cam", clock)
    record(log).record_requests([A], MODEL)
    log.write()


def test_older_log_gains_the_encoder_column(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(access_log, "_COPY_BYTES", 7)
    path, link = tmp_path / "access.csv", tmp_path / "link.csv"
    path.write_text(OLD_LOG + "17975")
    path.chmod(0o640)
    link.symlink_to(path)
    for _ in range(2):
        append_after_restart(link, clock)
    assert path.read_text().splitlines() == [
        "time,device,digest,encoder,entry_bytes,node_id",
        f"1797584399.000,cam,{A.hex()},,,",
        *[f"1797584400.000,cam,{A.hex()},model@1,,"] * 2,
    ]
    assert (path.stat().st_mode & 0o777, sorted(tmp_path.iterdir())) == (0o640, [path, link])


def test_older_log_is_continued_without_room_for_a_copy(tmp_path, clock, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    (path := tmp_path / "access.csv").write_text(OLD_LOG)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        append_after_restart(path, clock)
    assert read_log(path).images.tolist() == [0, 1]
    assert list(tmp_path.iterdir()) == [path]
    append_after_restart(path, clock)
    assert read_log(path).images.tolist() == [0, 1, 1]


def test_log_of_the_previous_release_gains_the_size_column(tmp_path, clock):
    (path := tmp_path / "access.csv").write_text(f"time,device,digest,encoder\n1797584399.000,cam,{A.hex()},model@1\n")
    log = AccessLog(path, "cam", clock)
    AccessRecorder(log, lambda key: 1728).record_requests([B], MODEL)
    log.write()
    assert column(path, "entry_bytes") == ["", "1728"]
    assert read_log(path).entry_sizes.tolist() == [1728, 1728]


def test_log_without_node_ids_gains_them_and_remains_one_device(tmp_path, clock):
    path = tmp_path / "access.csv"
    path.write_text(f"time,device,digest,encoder,entry_bytes\n1797584399.000,cam,{A.hex()},model@1,9\n")
    log = AccessLog(path, "cam", clock, node_id="ab12")
    record(log).record_requests([B], MODEL)
    log.write()
    assert column(path, "node_id") == ["", "ab12"]
    assert read_log(path).device_names == ["cam"]


def test_miss_waits_for_its_size_but_not_forever(tmp_path, clock):
    log, sizes = AccessLog(path := tmp_path / "access.csv", "cam", clock), {A + MODEL.digest: 500}
    recorder = AccessRecorder(log, lambda key: sizes.get(key, 0))
    recorder.record_requests([A, B, B, C], MODEL)
    log.write(access_log.SIZE_WAIT_S)
    assert column(path, "entry_bytes") == ["500"]
    sizes[B + MODEL.digest] = 900
    recorder.on_store_change(B + MODEL.digest)
    log.write(access_log.SIZE_WAIT_S)
    assert column(path, "entry_bytes") == ["500", "900", "900"]
    clock.now += access_log.SIZE_WAIT_S
    log.write(access_log.SIZE_WAIT_S)
    assert column(path, "entry_bytes") == ["500", "900", "900", ""]


def test_only_the_latest_misses_get_their_size(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(access_log, "MISSED_MAX", 2)
    log = AccessLog(path := tmp_path / "access.csv", "cam", clock)
    recorder = record(log)
    recorder.record_requests([A, B, C], MODEL)
    for digest in (A, B, C):
        recorder.record_size(digest + MODEL.digest, 500)
    log.write()
    assert column(path, "entry_bytes") == ["", "500", "500"]
