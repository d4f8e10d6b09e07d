"""Tests that a node detects an unmounted cloud directory after a restart."""

from __future__ import annotations

from pathlib import Path

import pytest
from edgecache.common.objectstore.names import MARKER
from edgecache.node.tiers.cloud.mount_check import open_cloud
from edgecache.protocol.errors import InvalidValue


@pytest.fixture
def state_path(tmp_path: Path) -> Path:
    return tmp_path / "cloud.txt"


def directory(tmp_path: Path, name: str) -> Path:
    path = tmp_path / name
    path.mkdir()
    return path


def test_a_missing_directory_is_awaited_if_it_was_used_before(tmp_path: Path, state_path: Path) -> None:
    nas = directory(tmp_path, "nas")
    open_cloud(f"file://{nas}", state_path)
    (nas / MARKER).unlink()
    open_cloud(f"file://{nas}/", state_path)
    assert list(nas.iterdir()) == []
    nas.rmdir()
    open_cloud(f"file://{nas}", state_path)
    assert not nas.exists()
    with pytest.raises(InvalidValue, match="does not exist"):
        open_cloud(f"file://{nas}2", state_path)


def test_last_directory_is_persisted(tmp_path: Path, state_path: Path) -> None:
    first, second = directory(tmp_path, "first"), directory(tmp_path, "second")
    open_cloud(f"file://{first}", state_path)
    open_cloud(f"file://{second}", state_path)
    (second / MARKER).unlink()
    open_cloud(f"file://{second}", state_path)
    assert list(second.iterdir()) == []


def test_nothing_is_persisted_without_data_directory(tmp_path: Path) -> None:
    nas = directory(tmp_path, "nas")
    open_cloud(f"file://{nas}", None)
    (nas / MARKER).unlink()
    open_cloud(f"file://{nas}", None)
    assert (nas / MARKER).exists()


@pytest.mark.parametrize("content", [b"\xff\x00", b"a" * 5000])
def test_an_unreadable_file_is_ignored(tmp_path: Path, state_path: Path, content: bytes) -> None:
    state_path.write_bytes(content)
    nas = directory(tmp_path, "nas")
    open_cloud(f"file://{nas}", state_path)
    assert (nas / MARKER).exists()
