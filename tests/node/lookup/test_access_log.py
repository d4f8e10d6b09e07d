"""Writing, rotation and recovery of the access log."""

from __future__ import annotations

import csv
import errno
import os
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from edgecache.node.lookup import access_log
from edgecache.node.lookup.access_log import SIZE_WAIT_S, AccessLog, AccessRecorder
from edgecache.node.tiers.memory.arena import ENTRY_BYTES
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.links import thumbnail_identity
from edgecache.simulations.workloads.log import read_log

from tests.spies import isolate, watch

from .helpers import FEATURES, FUNCTION, MODEL, RESULT, SECRET

A, B, C = (bytes([letter]) * 32 for letter in b"abc")
OLD_LOG = f"time,device,digest\n1797584399.000,cam,{A.hex()}\n"
HEADER = "time,device,digest,encoder,entry_bytes\n"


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


def write_one(log):
    record(log).record_requests([A], MODEL)
    log.write()


def test_rows_are_written_while_the_node_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(access_log, "WRITE_INTERVAL_S", 0.001)
    log, waits, is_written = AccessLog(tmp_path / "log.csv", "cam"), [], threading.Event()
    log.write = lambda *size_wait_s: (waits.append(size_wait_s), is_written.set())
    log.start()
    is_written.wait(5)
    log.close()
    assert (waits[0], waits[-1]) == ((SIZE_WAIT_S,), ())


def test_idle_log_does_not_touch_its_file(tmp_path):
    (path := tmp_path / "log.csv").write_text(OLD_LOG)
    AccessLog(path, "cam").write()
    assert path.read_text() == OLD_LOG


def test_each_outage_gets_one_warning(tmp_path, caplog):
    log, warnings = AccessLog(tmp_path / "logs" / "log.csv", "cam", Clock()), []
    for outage in range(2):
        for _ in range(2):
            write_one(log)
            warnings.append(len(caplog.records))
        (tmp_path / "logs").mkdir()
        write_one(log)
        (tmp_path / "logs").rename(tmp_path / str(outage))
    assert warnings == [1, 1, 2, 2]


def test_every_descriptor_is_closed_also_when_the_log_rotates(tmp_path, monkeypatch):
    monkeypatch.setattr(access_log, "FILE_BYTES_MAX", 1)
    log = AccessLog(tmp_path / "log.csv", "cam", Clock())
    os = isolate(monkeypatch, access_log, "os")
    opens, closes = watch(monkeypatch, os, "open"), watch(monkeypatch, os, "close")
    for _ in range(2):
        write_one(log)
    assert opens.call_count == closes.call_count == 3


def test_clock_jump_after_the_log_was_moved_away_keeps_the_rotated_log(tmp_path):
    log = AccessLog(path := tmp_path / "log.csv", "cam", clock := Clock())
    write_one(log)
    moved = path.rename(tmp_path / "log.1.csv").read_text()
    clock.now -= 3600
    write_one(log)
    assert (tmp_path / "log.1.csv").read_text() == moved


def test_upgraded_copy_is_complete_on_disk_before_it_replaces_the_log(tmp_path, monkeypatch):
    (path := tmp_path / "log.csv").write_text(OLD_LOG)
    os = isolate(monkeypatch, access_log, "os")
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append((os.pread(descriptor, 999, 0), path.read_text())))
    write_one(AccessLog(path, "cam", Clock()))
    assert synced == [(b"".join(path.read_bytes().splitlines(keepends=True)[:2]), OLD_LOG)]


class Recording:
    def __init__(self):
        self.log, self.sizes = Mock(), {}
        self.recorder = AccessRecorder(self.log, size_of=lambda key: self.sizes.get(key, 0))

    @property
    def rows(self):
        return [(each.args[0], each.args[2].nbytes) for each in self.log.add_row.call_args_list]


def test_only_recent_misses_wait_for_their_size_and_their_upload(monkeypatch):
    monkeypatch.setattr(access_log, "MISSED_MAX", 2)
    recorder = (recording := Recording()).recorder
    recorder.record_misses([A, B, C], MODEL)
    recorder.record_size(B + MODEL.digest, 0)
    recording.sizes = {digest + MODEL.digest: 7 for digest in (A, B, C)}
    for digest in A, B, C, C:
        recorder.on_store_change(digest + MODEL.digest)
        recorder.record_upload(digest, MODEL)
    assert recording.rows == [(A, 0), (B, 7), (C, 7), (A, 7), (C, 7)]


def test_miss_of_a_function_is_logged_with_its_result_which_includes_the_size_of_its_secret():
    recorder = (recording := Recording()).recorder
    recorder.record_misses([B], FUNCTION)
    for payload in FEATURES, SECRET, RESULT, RESULT:
        recorder.record_fill(payload)
    assert recording.rows == [(C, RESULT.nbytes + SECRET.nbytes + ENTRY_BYTES), (C, RESULT.nbytes)]


def write_rows(path, *times_s):
    now_s = 0.0
    log = AccessLog(path, "door", lambda: now_s)
    for time_s in times_s:
        now_s = time_s
        AccessRecorder(log, size_of=lambda key: 7).record_requests([A], MODEL)
    log.write()
    log.close()


def times_in(path):
    return [line.partition(",")[0] for line in path.read_text().splitlines()[1:]] if path.exists() else None


@pytest.mark.parametrize(
    ("content", "times_s", "rotated", "current"),
    [
        ("", [5], None, ["5.000"]),
        (HEADER, [5], None, ["5.000"]),
        (HEADER + "damaged,row\n", [5], ["damaged"], ["5.000"]),
        (HEADER, [100, 40], None, ["100.000", "100.000"]),
        (HEADER, [100, 39], ["100.000"], ["39.000"]),
    ],
)
def test_log_is_rotated_only_if_it_is_damaged_or_the_clock_jumps_back(tmp_path, content, times_s, rotated, current):
    (path := tmp_path / "access.csv").write_text(content)
    write_rows(path, *times_s)
    assert (times_in(tmp_path / "access.1.csv"), times_in(path)) == (rotated, current)
