"""The list of waiting fills is bounded, and survives a restart."""

import math

import pytest
from edgecache.node.tiers.cloud.backlog import (
    CHUNK_KEYS,
    FRESH_S,
    HEAD_START_S,
    KEYS_MAX,
    BacklogFiles,
    UploadBacklog,
    keys_max_for,
)

from .helpers import drain, fill


def test_full_backlog_drops_and_reports_the_oldest():
    backlog = UploadBacklog(4)
    assert [backlog.add(fill(number), 0) for number in range(7)] == [0, 0, 0, 0, 1, 0, 1]
    assert backlog.take_fresh(FRESH_S) is None
    assert (drain(backlog), len(backlog), backlog.images) == ([3, 4, 5, 6], 0, 0)


def test_prompt_upload_needs_no_file():
    backlog = UploadBacklog()
    backlog.add(fill(1), 0)
    backlog.finish(backlog.take_fresh(1))
    assert not any(backlog.collect_changes().values())


async def test_saved_backlog_includes_uploads_in_flight_and_survives_a_damaged_file(tmp_path):
    files, backlog, count = BacklogFiles(tmp_path), UploadBacklog(), 2 * CHUNK_KEYS + 5
    for number in range(count):
        backlog.add(fill(number), 0)
    backlog.age(math.inf)
    backlog.finish(backlog.take_oldest())
    backlog.take_oldest()
    await files.save(backlog)
    (tmp_path / "9").write_bytes(b"damaged")
    restored = UploadBacklog()
    restored.restore(files.load())
    assert (len(restored), restored.images) == (count - 1, count // 2)
    assert drain(restored) == list(range(1, count))
    await files.save(restored)
    assert [path.name for path in tmp_path.iterdir()] == ["9.corrupt"]


async def test_chunk_that_cannot_be_saved_is_saved_later(tmp_path):
    files, backlog = BacklogFiles(tmp_path / "uploads"), UploadBacklog()
    backlog.add(fill(1), 0)
    backlog.age(math.inf)
    await files.save(backlog)
    assert files.load() == {}  # This creates the missing directory.
    await files.save(backlog)
    restored = UploadBacklog()
    restored.restore(files.load())
    assert (drain(restored), backlog.has_changes) == ([1], False)


def test_limit_grows_with_memory_between_a_chunk_and_the_maximum():
    assert [keys_max_for(size << 20) for size in (0, 64, 4096)] == [CHUNK_KEYS, 57_456, KEYS_MAX]


def test_first_upload_that_hangs_is_saved_like_any_other():
    backlog = UploadBacklog()
    backlog.add(fill(1), 0)
    taken = backlog.take_fresh(1)
    backlog.age(FRESH_S)
    restored = UploadBacklog()
    restored.restore(backlog.collect_changes())
    assert drain(restored) == [1]
    backlog.finish(taken)
    assert backlog.collect_changes() == {0: b""}


async def test_burst_of_fresh_fills_is_saved(tmp_path):
    files, backlog, restored = BacklogFiles(tmp_path), UploadBacklog(), UploadBacklog()
    for number in range(3 * CHUNK_KEYS):
        backlog.add(fill(number), 0, is_delegated=number % 2)
    await files.save(backlog)
    restored.restore(files.load())
    assert sorted(drain(restored)) == list(range(3 * CHUNK_KEYS))


def test_crash_between_the_files_of_a_save_loses_no_saved_fill():
    backlog = UploadBacklog()
    for number in range(4):
        backlog.add(fill(number), number)
    backlog.age(FRESH_S + 1)
    saved = backlog.collect_changes()
    backlog.take_oldest()
    backlog.put_back(backlog.take_oldest())
    backlog.age(FRESH_S + 2)
    for number, content in backlog.collect_changes().items():
        saved[number] = content
        (restored := UploadBacklog()).restore(saved)
        assert set(drain(restored)) == {0, 1, 2, 3}


def test_delegated_fill_leaves_its_worker_a_head_start_and_delays_no_other():
    backlog = UploadBacklog()
    backlog.add(fill(1), 0, is_delegated=True)
    backlog.add(fill(2), 0)
    assert [backlog.take_fresh(now) for now in (0, 0, HEAD_START_S)] == [fill(2), None, fill(1)]


def test_files_of_an_earlier_release_are_restored(tmp_path):
    for number in 0, 7:  # File 0 listed the uploads in flight.
        (tmp_path / str(number)).write_bytes(bytes(64) + number.to_bytes(8, "little") + b"\x01")
    (backlog := UploadBacklog()).restore(BacklogFiles(tmp_path).load())
    assert (backlog.images, drain(backlog)) == (2, [7, 0])


def test_fill_joins_the_backlog_only_after_it_has_waited():
    backlog = UploadBacklog()
    for number in range(3):
        backlog.add(fill(number), 100)
    backlog.finish(backlog.take_fresh(100))
    backlog.take_fresh(100)
    backlog.age(100 + FRESH_S - 1)
    assert not backlog.has_backlog
    backlog.age(100 + FRESH_S)
    restored = UploadBacklog()
    restored.restore(backlog.collect_changes())
    assert sorted(drain(restored)) == [1, 2]


@pytest.mark.parametrize("is_put_back", [False, True])
def test_each_save_lists_a_fill_once_wherever_it_has_moved(is_put_back):
    backlog, saved = UploadBacklog(), {}
    backlog.add(fill(1), 0)
    backlog.age(math.inf)
    saved |= backlog.collect_changes()
    taken = backlog.take_oldest()
    if is_put_back:
        backlog.put_back(taken)
    for _ in range(2):  # The second restart follows a save of the restored backlog.
        saved |= backlog.collect_changes()
        backlog = UploadBacklog()
        backlog.restore({number: content for number, content in saved.items() if content})
        assert len(backlog) == 1


def test_only_numbered_files_are_chunks(tmp_path):
    (tmp_path / "9.corrupt").write_bytes(b"damaged")
    assert BacklogFiles(tmp_path).load() == BacklogFiles(None).load() == {}
