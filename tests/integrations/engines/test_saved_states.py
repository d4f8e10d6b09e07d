"""The encrypted states on a kiosk's disk."""

import os
import resource
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
from edgecache.integrations.engines import saved_states
from edgecache.integrations.engines.saved_states import SavedStates
from edgecache.integrations.engines.sealed_states import derive_key

STATE = np.frombuffer(b"a revealing state " * 40_000, np.uint8)  # Several chunks.
SMALL = STATE[:972]  # Its file has 1,000 bytes.


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "states"


def list_sizes(directory):
    return [path.stat().st_size for path in directory.iterdir()]


def set_capacity(monkeypatch, directory, capacity_bytes):
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(free=capacity_bytes - sum(list_sizes(directory)))
    )


def test_state_is_private_and_needs_its_context_and_secret(directory):
    assert SavedStates(directory).save(derive_key(b"model", b"cat"), STATE) is None
    states = SavedStates(directory)
    assert np.array_equal(states.load(derive_key(b"model", b"cat")), STATE)
    assert states.load(derive_key(b"model", b"dog")) is None
    assert states.load(derive_key(b"other", b"cat")) is None
    (path,) = directory.iterdir()
    assert b"revealing" not in path.read_bytes()
    assert (directory.stat().st_mode & 0o777, path.stat().st_mode & 0o777) == (0o700, 0o600)


def test_file_under_the_name_of_another_state_is_a_miss(directory):
    states = SavedStates(directory)
    states.save(derive_key(b"model", b"cat"), SMALL)
    states.save(derive_key(b"model", b"dog"), SMALL)
    first, second = directory.iterdir()
    contents = first.read_bytes()
    first.write_bytes(second.read_bytes())
    second.write_bytes(contents)
    assert states.load(derive_key(b"model", b"cat")) is None


@pytest.mark.parametrize("kept", [0, 5, 12, 27, 28, 500, 999, "flipped", "zeroed"])
def test_damaged_file_is_a_miss_until_it_is_saved_again(directory, kept):
    states = SavedStates(directory)
    states.save(derive_key(b"model", b"cat"), SMALL)
    (path,) = directory.iterdir()
    data = path.read_bytes()
    damaged = {"flipped": data[:99] + bytes([data[99] ^ 1]) + data[100:], "zeroed": bytes(len(data))}
    path.write_bytes(damaged[kept] if kept in damaged else data[:kept])
    assert states.load(derive_key(b"model", b"cat")) is None
    states.save(derive_key(b"model", b"cat"), SMALL)
    assert np.array_equal(states.load(derive_key(b"model", b"cat")), SMALL)


@pytest.mark.parametrize("limit", ["bytes", "free space"])
def test_least_recently_used_states_make_room(directory, monkeypatch, limit):
    if limit == "bytes":
        monkeypatch.setattr(saved_states, "BYTES_MAX", 3000)
    else:
        set_capacity(monkeypatch, directory, 33_000)
    states = SavedStates(directory)
    for index in range(30):
        assert states.save(derive_key(b"model", bytes([index])), SMALL) is None
        assert states.load(derive_key(b"model", bytes([0]))) is not None
        for path in directory.iterdir():  # A second passes.
            os.utime(path, (0, path.stat().st_mtime - 1))
        assert sum(list_sizes(directory)) <= 3000
    assert [index for index in range(30) if states.load(derive_key(b"model", bytes([index]))) is not None] == [
        0,
        28,
        29,
    ]


def test_states_shrink_when_the_disk_fills(directory, monkeypatch):
    for index in range(5):
        SavedStates(directory).save(derive_key(b"model", bytes([index])), SMALL)
    set_capacity(monkeypatch, directory, 22_000)
    states = SavedStates(directory)
    assert list_sizes(directory) == [1000, 1000]
    assert "a tenth" in states.save(derive_key(b"model", b"large"), STATE)
    assert list_sizes(directory) == [1000, 1000]


def test_unusable_directory_is_a_miss(directory):
    directory.touch()
    states = SavedStates(directory)
    assert "cannot be written" in states.save(derive_key(b"model", b"cat"), SMALL)
    assert states.load(derive_key(b"model", b"cat")) is None


def test_failed_write_leaves_no_file(directory):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(STATE) // 2, limits[1]))
    try:
        problem = SavedStates(directory).save(derive_key(b"model", b"cat"), STATE)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert "File too large" in problem
    assert list_sizes(directory) == []
