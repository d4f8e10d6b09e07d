"""The directory store detects unmounted volumes and recovers when they return."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from edgecache.common.objectstore import directory_store as module
from edgecache.common.objectstore.base import ObjectStore, ObjectStoreError
from edgecache.common.objectstore.download import download
from edgecache.common.objectstore.factory import open_object_store
from edgecache.common.objectstore.names import MARKER
from edgecache.protocol.errors import InvalidValue


@pytest.fixture
def nas(tmp_path: Path) -> Path:
    """An empty mounted volume."""
    path = tmp_path / "mnt" / "nas"
    path.mkdir(parents=True)
    return path


def unmount(nas: Path, *, leaves_mount_point: bool = True) -> Path:
    """Simulate an unmount by moving the volume's contents away."""
    disk = nas.rename(nas.with_name("disk"))
    if leaves_mount_point:
        nas.mkdir()
    return disk


def is_empty(path: Path) -> bool:
    return not path.exists() or not any(path.iterdir())


def mount(disk: Path, nas: Path) -> None:
    if nas.exists():
        nas.rename(nas.with_name("beside"))
    disk.rename(nas)


def open_store(path: Path, *, was_used: bool = False) -> ObjectStore:
    return open_object_store(f"file://{path}", was_used=was_used)


async def read(objects: ObjectStore, name: str) -> bytes | None:
    data = await download(objects, name, bytes_max=1000)
    return None if data is None else bytes(data)


@pytest.mark.parametrize("url", ["{}/nowhere", "{}/nowhere/at/all", "{}/nas/../nowhere/"])
def test_missing_directory_is_rejected_and_not_created(nas: Path, url: str) -> None:
    with pytest.raises(InvalidValue, match=r"nowhere.* does not exist. Create it or mount its volume."):
        open_object_store("file://" + url.format(nas.parent))
    assert list(nas.parent.iterdir()) == [nas]


def test_regular_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(InvalidValue, match="file is not a directory"):
        open_store(tmp_path / "file")


@pytest.mark.parametrize("name", ["my photos", "Büro", "100% & +"])
async def test_unusual_directory_names_work(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    await open_object_store(f"file://{tmp_path}/{quote(name)}").put("a/b", b"features")
    await open_object_store(f"file://{tmp_path}/{name.replace('%', '%25')}").put("a/c", b"features")
    assert sorted(path.name for path in (tmp_path / name / "a").iterdir()) == ["b", "c"]


async def test_unmounted_volume_gets_no_writes_and_loses_no_data(nas: Path) -> None:
    objects = open_store(nas)
    await objects.put("features/a/b", b"features")
    disk = unmount(nas)
    with pytest.raises(ObjectStoreError, match=f"{nas} is not mounted, or was emptied: {MARKER} is missing"):
        await objects.put("features/a/c", b"more")
    with pytest.raises(ObjectStoreError):  # Otherwise the object would be considered deleted.
        await objects.delete(["features/a/b"])
    with pytest.raises(ObjectStoreError):
        await objects.size("features/a/b")
    with pytest.raises(ObjectStoreError):
        await read(objects, "features/a/b")
    with pytest.raises(ObjectStoreError):
        [name async for name in objects.list("features/")]
    assert is_empty(nas)
    mount(disk, nas)
    assert await read(objects, "features/a/b") == b"features"
    await objects.delete(["features/a/b"])
    assert await objects.size("features/a/b") is None


@pytest.mark.parametrize("has_mount_point", [True, False])
async def test_volume_mounted_after_startup_is_used(
    nas: Path, caplog: pytest.LogCaptureFixture, has_mount_point: bool
) -> None:
    await open_store(nas).put("features/a/b", b"features")
    disk = unmount(nas, leaves_mount_point=has_mount_point)
    objects = open_store(nas, was_used=True)
    assert "degraded: " in caplog.text
    with pytest.raises(ObjectStoreError):
        await objects.put("features/a/c", b"more")
    assert is_empty(nas)
    mount(disk, nas)
    assert await read(objects, "features/a/b") == b"features"


async def test_an_emptied_directory_is_used_again_once_it_has_the_marker(nas: Path) -> None:
    await open_store(nas).put("features/a/b", b"features")
    unmount(nas)
    objects = open_store(nas, was_used=True)
    (nas / MARKER).touch()
    await objects.put("features/a/c", b"more")
    assert (nas / "features" / "a" / "c").exists()


async def test_a_directory_of_an_earlier_version_gets_a_marker(nas: Path) -> None:
    (nas / "features" / "a").mkdir(parents=True)
    (nas / "features" / "a" / "b").write_bytes(b"features")
    assert await read(open_store(nas), "features/a/b") == b"features"
    assert (nas / MARKER).exists()


@pytest.mark.parametrize("is_on_root", [True, False])
async def test_legacy_volume_is_accepted_over_marked_mount_point(
    nas: Path, monkeypatch: pytest.MonkeyPatch, is_on_root: bool
) -> None:
    objects = open_store(nas)  # The volume is not mounted yet, and the node has never used it.
    monkeypatch.setattr(module, "is_on_root_filesystem", lambda path: is_on_root)
    disk = nas.with_name("disk")
    (disk / "features" / "a").mkdir(parents=True)
    (disk / "features" / "a" / "b").write_bytes(b"features")
    mount(disk, nas)
    if is_on_root:  # An earlier version wrote these files while the volume was unmounted.
        with pytest.raises(ObjectStoreError, match="not mounted"):
            await objects.put("features/a/c", b"more")
    else:
        await objects.put("features/a/c", b"more")
        assert await read(objects, "features/a/b") == b"features"
        assert (nas / MARKER).exists()


async def test_read_only_directory_serves_reads(
    nas: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (nas / "packs").mkdir()
    (nas / "packs" / "a").write_bytes(b"features")
    open_file = Path.open

    def deny_create(self: Path, mode: str = "r", *more: Any, **options: Any) -> Any:
        if "x" in mode:
            raise PermissionError(13, "Permission denied")
        return open_file(self, mode, *more, **options)

    monkeypatch.setattr(Path, "open", deny_create)  # File permissions would not stop root.
    objects = open_store(nas)
    assert await read(objects, "packs/a") == b"features"
    assert await objects.size("packs/b") is None
    assert caplog.text.count("cannot be written (Permission denied); using it read-only") == 1
    (nas / "features").touch()  # A regular file makes puts under this prefix fail.
    with pytest.raises(ObjectStoreError, match=r"^Not a directory: .*/nas/features"):
        await objects.put("features/a", b"more")
    unmount(nas)
    with pytest.raises(ObjectStoreError, match="not mounted"):
        await objects.size("packs/b")


def test_directory_is_created_unless_volume_is_unmounted(nas: Path) -> None:
    with pytest.raises(InvalidValue, match=f"{nas}/library does not exist, and {nas} is empty. Mount the volume"):
        open_object_store(f"file://{nas}/library", create=True)
    (nas / "photos").mkdir()
    open_object_store(f"file://{nas}/library/of/photos", create=True)
    assert (nas / "library" / "of" / "photos" / MARKER).exists()
    open_object_store(f"file://{nas}/photos", create=True)
