"""The access log's writer leaks no descriptors, does no needless I/O, and syncs a log before replacing it."""

import threading
from unittest.mock import Mock

import pytest
from edgecache.node.lookup import access_log
from edgecache.node.lookup.access_log import SIZE_WAIT_S, AccessLog, AccessRecorder
from edgecache.node.tiers.memory.arena import ENTRY_BYTES

from tests.spies import isolate, watch

from .helpers import FEATURES, FUNCTION, MODEL, RESULT, SECRET, A, B, C
from .test_access_log import OLD_LOG, Clock, record

HEADER = "time,device,digest,encoder,entry_bytes\n"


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
