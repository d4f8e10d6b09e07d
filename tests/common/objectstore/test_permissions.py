"""Restricted credentials, tested against a fake S3 server that enforces permissions."""

from __future__ import annotations

import pytest
from edgecache.common.objectstore import permissions
from edgecache.common.objectstore.base import AccessDenied, ObjectStore, ObjectStoreError, RequestRejected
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
    assert "storage.objects.list is missing" in caplog.text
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
        "the cloud refuses to list, so features in packs cannot be found: "
        "AccessDenied: Access Denied (if this is about permissions, s3:ListBucket is missing)"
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


@pytest.mark.parametrize(("setting", "path"), [("AWS_ENDPOINT_URL", "/bucket"), ("AWS_ENDPOINT_URL_S3", "/bucket/")])
async def test_error_names_an_endpoint_that_ends_in_its_bucket(s3, monkeypatch, setting, path):
    monkeypatch.setenv(setting, s3.url + path)
    with pytest.raises(ObjectStoreError, match=rf"^{setting} ends in the bucket.* remove /bucket from it \(NoSuchKey"):
        await open_object_store("s3://bucket/prefix").list_folders("packs/")
    with pytest.raises(ObjectStoreError, match=r"^NoSuchKey"):
        await open_object_store("s3://ket/prefix").list_folders("packs/")


async def test_archived_object_is_a_miss(s3: S3, objects: ObjectStore) -> None:
    s3.refuses = Refusal(403, "InvalidObjectState", "The operation is not valid for the object's storage class")
    assert await download(objects, "features/a", bytes_max=9) is None


@pytest.mark.parametrize("code", ["QuotaExceeded", "AccessDenied"])
async def test_quota_with_status_403_is_reported_in_the_words_of_the_store(s3, objects, code):
    s3.refuses = Refusal(403, code, "The bucket is full.")
    with pytest.raises(AccessDenied, match=f"^{code}: The bucket is full"):
        await objects.put("features/a", b"features")


async def test_refusal_just_after_a_hit_is_not_a_miss(s3, objects):
    await objects.put("features/a", b"features")
    assert await download(objects, "features/a", bytes_max=9) == b"features"
    s3.refuses = Refusal(403, "AccessDenied", "Download cap exceeded.")
    for read in (objects.size, objects.open, objects.list_folders):
        with pytest.raises(RequestRejected, match="Download cap exceeded") as caught:
            await read("features/a")
        assert not isinstance(caught.value, AccessDenied), "callers take that for a missing list permission"
    s3.refuses = None
    assert (await objects.size("features/a"), await objects.size("features/b")) == (8, None)


class PartlyForbidden:
    """A store with one readable object, which denies `features/a` a number of times."""

    def __init__(self, denials, for_absent=None):
        self.denials, self.for_absent = denials, for_absent

    async def open(self, name, *_):
        if name == "features/a" and self.denials:
            self.denials -= 1
            raise AccessDenied("no", permission="s3:GetObject")
        if name in (MARKER, "features/a"):
            return name
        if self.for_absent is not None:
            raise AccessDenied("no", permission=self.for_absent)


@pytest.mark.parametrize("for_absent", [None, "s3:ListBucket", ""])
async def test_forbidden_object_is_not_a_miss_if_missing_objects_get_another_answer(for_absent):
    store = permissions.PermissionAwareStore(PartlyForbidden(99, for_absent), "s3")
    for _ in range(2):
        assert await store.open("features/b") is None
        with pytest.raises(RequestRejected, match="s3:GetObject is missing"):
            await store.open("features/a")


async def test_refusal_that_ends_before_the_check_is_not_a_miss():
    assert await permissions.PermissionAwareStore(PartlyForbidden(1), "s3").open("features/a") == "features/a"
