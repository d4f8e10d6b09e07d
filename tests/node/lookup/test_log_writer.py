"""The access log's writer leaks no descriptors, does no needless I/O, and syncs a log before replacing it."""

import threading

from edgecache.node.lookup import access_log
from edgecache.node.lookup.access_log import SIZE_WAIT_S, AccessLog

from tests.spies import isolate, watch

from .test_access_log import MODEL, OLD_LOG, A, Clock, record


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
