"""Restricted credentials, tested against a fake S3 server that enforces permissions."""

from __future__ import annotations

import pytest
from edgecache.common.objectstore import permissions
from edgecache.common.objectstore.base import AccessDenied, ObjectStore, RequestRejected
from edgecache.common.objectstore.download import download
from edgecache.common.objectstore.factory import open_object_store
from edgecache.common.objectstore.names import MARKER

from tests.common.objectstore.s3 import EVERYTHING, OBJECTS_ONLY, S3, Refusal


@pytest.fixture
def objects(s3: S3) -> ObjectStore:
    return open_object_store("s3://bucket/my prefix/")


async def test_403_is_a_miss_without_list_permission(s3: S3, objects: ObjectStore) -> None:
    s3.rights = OBJECTS_ONLY
    assert await download(objects, "features/a", bytes_max=9) is None
    assert await objects.size("features/a") is None
    await objects.put("features/a", b"features")
    assert await download(objects, "features/a", bytes_max=9) == b"features"
    assert await objects.size("features/a") == 8
    await objects.delete(["features/a"])
    assert s3.names() == [f"my prefix/{MARKER}"]
    assert [name for _, name in s3.calls].count(f"my prefix/{MARKER}") == 3, "missing, written, read: once"


async def test_gcs_denials_are_handled_like_s3_denials(
    s3: S3, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in s3.google_environment().items():
        monkeypatch.setenv(name, value)
    s3.rights = OBJECTS_ONLY
    objects = open_object_store("gs://bucket/prefix")
    assert await download(objects, "features/a", bytes_max=9) is None
    await objects.put("features/a", b"features")
    assert await objects.size("features/a") == 8
    with pytest.raises(AccessDenied, match=r"storage\.objects\.list is missing"):
        [name async for name in objects.list("packs/a/")]
    assert "lack storage.objects.list" in caplog.text
    await objects.delete(["features/a"])
    assert s3.names() == [f"prefix/{MARKER}"]


async def test_each_missing_permission_is_logged_once(
    s3: S3, objects: ObjectStore, caplog: pytest.LogCaptureFixture
) -> None:
    s3.rights = OBJECTS_ONLY
    for _ in range(2):
        with pytest.raises(AccessDenied, match="s3:ListBucket is missing"):
            [name async for name in objects.list("packs/a/")]
    assert [record.getMessage() for record in caplog.records] == [
        "the cloud credentials lack s3:ListBucket: reads and writes work, but features in packs cannot be found"
    ]


@pytest.mark.parametrize(
    ("granted", "missing"),
    [
        (frozenset[str](), "s3:GetObject and s3:PutObject are missing"),
        (frozenset({"PutObject", "DeleteObject"}), "s3:GetObject is missing"),
        (EVERYTHING - {"GetObject"}, "s3:GetObject is missing"),
    ],
)
async def test_missing_read_permission_is_an_error(
    s3: S3, objects: ObjectStore, granted: frozenset[str], missing: str
) -> None:
    s3.rights = granted
    for _ in range(2):
        with pytest.raises(RequestRejected, match=missing):
            await download(objects, "features/a", bytes_max=9)
        with pytest.raises(RequestRejected, match=missing):
            await objects.size("features/a")


@pytest.mark.parametrize("code", ["InvalidAccessKeyId", "SignatureDoesNotMatch", "RequestTimeTooSkewed"])
async def test_invalid_credentials_are_an_error(s3: S3, objects: ObjectStore, code: str) -> None:
    s3.rights = OBJECTS_ONLY
    assert await objects.size("features/a") is None
    s3.refuses = Refusal(403, code)  # The credentials become invalid while in use.
    with pytest.raises(RequestRejected, match=code):
        await objects.size("features/a")
    with pytest.raises(RequestRejected, match=code):
        await download(objects, "features/a", bytes_max=9)


async def test_read_only_credentials_can_read(s3: S3, objects: ObjectStore, caplog: pytest.LogCaptureFixture) -> None:
    s3.held["my prefix/packs/a/b"] = b"features"
    s3.rights = frozenset({"GetObject", "ListBucket"})
    assert [entry[:2] async for entry in objects.list("packs/a/")] == [("packs/a/b", 8)]
    assert await objects.size("features/a") is None
    for _ in range(2):
        with pytest.raises(AccessDenied, match="s3:PutObject is missing"):
            await objects.put("features/a", b"features")
        with pytest.raises(AccessDenied, match="s3:DeleteObject is missing"):
            await objects.delete(["packs/a/b", "packs/a/c"])
    assert len(caplog.records) == 2


@pytest.mark.parametrize("is_empty", [True, False])
async def test_403_is_a_miss_with_prefix_scoped_list_permission(
    s3: S3, objects: ObjectStore, monkeypatch: pytest.MonkeyPatch, is_empty: bool
) -> None:
    s3.rights, s3.lists_by_prefix = frozenset({"GetObject", "ListBucket"}), True
    if not is_empty:
        s3.held["my prefix/packs/a/b"] = b"features"
    assert await objects.size("features/a") is None
    monkeypatch.setattr(permissions, "READ_CHECK_TTL_S", 0.0)
    assert await objects.size("features/a") is None
    if not is_empty:
        assert await download(objects, "packs/a/b", bytes_max=9) == b"features"
        s3.rights = frozenset({"ListBucket"})
        with pytest.raises(RequestRejected, match="s3:GetObject is missing"):
            await objects.size("features/a")


async def test_missing_bucket_is_an_error(s3: S3) -> None:
    with pytest.raises(RequestRejected, match="NoSuchBucket: there is no such bucket"):
        await download(open_object_store("s3://buckte/prefix"), "features/a", bytes_max=9)


async def test_archived_object_is_a_miss(s3: S3, objects: ObjectStore) -> None:
    s3.refuses = Refusal(403, "InvalidObjectState", "The operation is not valid for the object's storage class")
    assert await download(objects, "features/a", bytes_max=9) is None


async def test_quota_with_status_403_is_not_reported_as_a_missing_permission(s3: S3, objects: ObjectStore) -> None:
    s3.refuses = Refusal(403, "QuotaExceeded", "The bucket is full.")
    with pytest.raises(AccessDenied, match=r"^QuotaExceeded: The bucket is full"):
        await objects.put("features/a", b"features")
