"""Inputs are paths or URLs, and reading them never changes their bucket."""

import asyncio

import pytest
from edgecache.common.objectstore.base import ObjectStoreError, RequestRejected
from edgecache.encoder.workbench import library_inputs
from edgecache.encoder.workbench.library_inputs import Failure, ImageFile, ImageReader, find_images
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.http import UPLOAD_IMAGE_BYTES_MAX

from tests.common.objectstore.s3 import serving_s3


@pytest.fixture
def s3(tmp_path, monkeypatch):
    with serving_s3() as server:
        for name, value in (server.environment(tmp_path) | server.google_environment()).items():
            monkeypatch.setenv(name, value)
        yield server


def read(file):
    return asyncio.run(ImageReader().read(file))


@pytest.mark.parametrize("root", ["", "file://"])
def test_directories_are_expanded_and_files_kept(tmp_path, root):
    (tmp_path / "deep").mkdir()
    for name in ("b.jpg", "a.PNG", "deep/c.webp", "notes.txt"):
        (tmp_path / name).write_text(name)
    found = find_images([f"{root}{tmp_path}/{name}" for name in ("", "notes.txt", "b.jpg")])
    assert list(map(read, found)) == [b"a.PNG", b"b.jpg", b"deep/c.webp", b"notes.txt"]
    assert len(list(tmp_path.iterdir())) == 4
    with pytest.raises(InvalidValue, match="no such file"):
        find_images([f"{root}{tmp_path}/nowhere"])
    (tmp_path / "empty").mkdir()
    with pytest.raises(InvalidValue, match=r"no image files \(\.jpg"):
        find_images([f"{root}{tmp_path}/empty"])


@pytest.mark.parametrize("scheme", ["s3", "gs"])
@pytest.mark.parametrize("folder", ["catalog", "été [2]/a b"])
def test_prefix_is_listed_and_each_printed_name_works_as_an_argument(s3, scheme, folder):
    images = [f"{folder}/{name}" for name in ("50%25 #1?.jpg", "a+b.PNG", "deep/é [1].jpg")]
    s3.held = {name: name.encode() for name in (*images, f"{folder}/", f"{folder}/notes.txt", f"{folder}-old/a.jpg")}
    found = find_images([f"{scheme}://bucket/{folder}/"])
    assert [read(file).decode() for file in found] == images
    assert find_images(list(map(str, found))) == found
    assert len(find_images([f"{scheme}://bucket"])) == 4
    with pytest.raises(InvalidValue, match="no image files"):
        find_images([f"{scheme}://bucket/nowhere"])


def test_missing_and_oversized_files_fail(s3, tmp_path, monkeypatch):
    assert library_inputs.IMAGE_BYTES_MAX == UPLOAD_IMAGE_BYTES_MAX
    monkeypatch.setattr(library_inputs, "IMAGE_BYTES_MAX", 100)
    s3.held["large"] = bytes(101)
    (tmp_path / "large").write_bytes(bytes(101))
    assert read(ImageFile(f"{tmp_path}/large")) == Failure("101 bytes, at most 100")
    assert read(ImageFile(f"{tmp_path}/gone")) == Failure("No such file or directory")
    assert read(ImageFile("large", "s3://bucket/")) == Failure("download is 101 bytes; the limit is 100")
    assert read(ImageFile("gone", "s3://bucket/")) == Failure("the object is missing or archived")


def test_denied_file_fails_alone_but_invalid_credentials_raise(s3):
    s3.rights = {"PutObject"}
    assert "Denied" in read(ImageFile("a.jpg", "s3://bucket/")).reason
    with pytest.raises(ObjectStoreError, match="s3://bucket/catalog cannot be listed"):
        find_images(["s3://bucket/catalog"])
    assert not s3.held
    s3.key_ids = set()
    with pytest.raises(RequestRejected, match=r"s3://bucket/a\.jpg cannot be read"):
        read(ImageFile("a.jpg", "s3://bucket/"))
