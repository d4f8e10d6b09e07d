"""The directory store detects unmounted volumes and recovers when they return."""

from __future__ import annotations

import asyncio
import os
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock
from urllib.parse import quote

import pytest
from edgecache.common.objectstore import directory_store as module
from edgecache.common.objectstore.base import DIRECTORY_CALLS_MAX, FileAccessDenied, ObjectStore, ObjectStoreError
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
    with monkeypatch.context() as patch:  # File permissions would not stop root.
        patch.setattr(module, "create_file", Mock(side_effect=PermissionError(13, "Permission denied")))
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


@contextmanager
def umask(mask: int) -> Iterator[None]:
    previous = os.umask(mask)
    try:
        yield
    finally:
        assert os.umask(previous) == mask


@contextmanager
def account(user: int, group: int) -> Iterator[None]:
    """Act as another user, on all threads."""
    groups = os.getgroups()
    os.setgroups([])
    os.setegid(group)
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)


@pytest.fixture
def share() -> Iterator[Path]:
    """A directory of user 20001 that others can reach, unlike pytest's."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("only root can act as other users")
    with TemporaryDirectory(dir="/tmp") as parent:
        os.chmod(parent, 0o755)
        (path := Path(parent, "my share")).mkdir()
        path.chmod(0o755)
        os.chown(path, 20001, 20001)
        yield path


@pytest.mark.parametrize("mask", [0, 0o002, 0o007, 0o022, 0o077], ids=oct)
async def test_other_users_get_no_permission_and_the_group_follows_the_umask(nas: Path, mask: int) -> None:
    (nas / "photos").mkdir()
    with umask(mask):
        objects = open_object_store(f"file://{nas}/new/store", create=True)
        for data in (b"first", b"second"):
            await objects.put("features/a/b", data)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in (nas / "new", *(nas / "new").rglob("*"))}
    directories = dict.fromkeys(("new", "store", "features", "a"), 0o770 & ~mask)
    assert modes == directories | dict.fromkeys((MARKER, "b"), 0o660 & ~mask)


async def test_accounts_share_a_directory_through_its_group(share: Path) -> None:
    os.chown(share, 0, 7440)
    os.chmod(share, 0o2775)
    with umask(0o007):
        await open_store(share).put("features/a/b", b"root's")  # Only the setgid bit gives this the group.
        with account(20002, 7440):
            objects = open_store(share)
            assert await read(objects, "features/a/b") == b"root's"
            await objects.put("features/a/b", b"replaced")
            await objects.put("features/c/d", b"new")
        with account(20003, 7440):
            assert await read(objects, "features/a/b") == b"replaced"
            await objects.delete(["features/c/d"])
    assert [entry.name async for entry in objects.list("features/")] == ["features/a/b"]


async def test_unreadable_store_does_not_look_empty_and_the_remedy_works(share: Path) -> None:
    async def list_packs() -> list[str]:
        return [entry.name async for entry in objects.list("packs/a/")]

    with umask(0o022), account(20001, 20001):
        await open_store(share).put("packs/a/b", b"features")
    calls = [
        list_packs,
        lambda: objects.list_folders("packs/"),
        lambda: objects.size("packs/a/b"),
        lambda: read(objects, "packs/a/b"),
        lambda: objects.delete(["packs/a/c"]),
        lambda: objects.put("packs/a/c", b"more"),
    ]
    with account(20002, 20002):
        objects = open_store(share)
        for call in calls:
            with pytest.raises(FileAccessDenied, match=r"user 20002 lacks permission.*sudo chgrp") as denial:
                await call()
    remedy = str(denial.value).partition("run: ")[2].replace("sudo ", "")
    await asyncio.to_thread(subprocess.run, remedy, shell=True, check=True)
    with account(20002, 20002):
        for call in calls:
            await call()
        assert sorted(await list_packs()) == ["packs/a/b", "packs/a/c"]


@pytest.mark.parametrize(("closed", "message"), [(".", "lacks permission.*sudo chgrp"), ("..", "may not enter")])
async def test_directory_that_cannot_be_entered_is_explained(share: Path, closed: str, message: str) -> None:
    open_store(share)
    (share / closed).chmod(0o750)
    with account(20002, 20002):
        with pytest.raises(InvalidValue, match=message):
            open_store(share)
        with pytest.raises(FileAccessDenied, match=message):
            await open_store(share, was_used=True).size("features/a/b")


async def test_hung_writes_are_bounded_and_stay_invisible(nas: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    objects = open_store(nas)
    hung, has_recovered = threading.Semaphore(0), threading.Event()

    def hang(source: Path, target: Path) -> None:
        hung.release()
        has_recovered.wait(10)
        os.replace(source, target)

    monkeypatch.setattr(Path, "replace", hang)
    for count in range(DIRECTORY_CALLS_MAX):
        put = asyncio.create_task(objects.put(f"features/a/{count}", b"features"))
        assert await asyncio.to_thread(hung.acquire, timeout=10)
        put.cancel()
    put = asyncio.create_task(objects.put("features/a/last", b"features"))
    await asyncio.wait([put], timeout=0.05)
    assert not hung.acquire(blocking=False)
    assert [entry async for entry in objects.list("features/")] == []
    has_recovered.set()
    await put
    assert await read(objects, "features/a/last") == b"features"


async def test_failed_write_leaves_no_file(nas: Path) -> None:
    (nas / "features" / "a" / "b").mkdir(parents=True)
    with pytest.raises(ObjectStoreError, match=r"^Is a directory: .*/features/a"):
        await open_store(nas).put("features/a", b"features")
    assert [path.name for path in (nas / "features").iterdir()] == ["a"]
