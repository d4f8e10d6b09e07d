"""Tests for reusing the digests of model files."""

import os
from hashlib import sha256

from edgecache.encoder.hub import model_files
from edgecache.encoder.hub.model_files import hash_file, remember_digests


def test_digest_of_a_fresh_file_is_not_remembered(tmp_path):
    (path := tmp_path / "weights").write_bytes(b"old")
    with remember_digests(digests := {}):
        assert hash_file(path) == sha256(b"old").digest()
    assert digests == {}


def test_overwrite_that_restores_the_modification_time_is_noticed(tmp_path, monkeypatch):
    monkeypatch.setattr(model_files, "SETTLED_S", 0)
    (path := tmp_path / "weights").write_bytes(b"old")
    before = path.stat()
    with remember_digests(digests := {}):
        hash_file(path)
        assert len(digests) == 1
        while path.stat().st_ctime_ns == before.st_ctime_ns:
            path.write_bytes(b"new")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        assert hash_file(path) == sha256(b"new").digest()
