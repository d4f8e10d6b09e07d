"""Tests for the cluster key file and the secrets derived from it."""

from __future__ import annotations

import base64
import errno
import hmac
import logging
import os
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgecache.common import file_systems
from edgecache.common.network import cluster_key
from edgecache.common.network.cluster_key import (
    FILE_BYTES_MAX,
    ClusterKey,
    KeyExists,
    create_key_file,
    read_keys,
    retire,
    rotate,
)
from edgecache.protocol.errors import InvalidValue

from tests.spies import isolate

SECRET = bytes(range(32))
LINE = f"edgecache-key-1:{SECRET.hex()}\n"
OTHER_LINE = f"edgecache-key-1:{'11' * 32}\n"


def _hkdf_sha256(secret: bytes, info: bytes) -> bytes:
    """RFC 5869 without a salt, for one block of output."""
    extracted = hmac.digest(bytes(32), secret, "sha256")
    return hmac.digest(extracted, info + b"\x01", "sha256")


def test_a_new_key_is_one_line_that_only_its_owner_can_read(tmp_path: Path) -> None:
    path = tmp_path / "key"
    create_key_file(path)
    assert path.stat().st_mode & 0o777 == 0o600
    (line,) = path.read_text().splitlines()
    assert line.startswith("edgecache-key-1:")
    assert line.isprintable()
    create_key_file(tmp_path / "other")
    assert read_keys(path) != read_keys(tmp_path / "other")


def test_new_key_never_overwrites_file_or_follows_symlink(tmp_path: Path) -> None:
    path, link = tmp_path / "key", tmp_path / "link"
    path.write_text(LINE)
    link.symlink_to(tmp_path / "elsewhere")
    for target in (path, link):
        with pytest.raises(KeyExists, match="never overwritten"):
            create_key_file(target)
    assert path.read_text() == LINE
    assert not (tmp_path / "elsewhere").exists()


def test_rotation_keeps_previous_key_until_retired(tmp_path: Path) -> None:
    path, link = tmp_path / "key", tmp_path / "link"
    path.write_text(LINE)
    path.chmod(0o600)
    link.symlink_to(path)
    with pytest.raises(InvalidValue, match="there is no previous key to retire"):
        retire(path)
    rotate(link)
    new, previous = read_keys(path)
    assert previous == ClusterKey.from_secret(SECRET) != new
    with pytest.raises(KeyExists, match="run edgecache key retire first"):
        rotate(path)
    assert read_keys(path) == (new, previous)
    retire(link)
    assert read_keys(path) == (new,)
    assert link.is_symlink()
    assert path.stat().st_mode & 0o777 == 0o600
    assert sorted(tmp_path.iterdir()) == [path, link]


@pytest.mark.parametrize(("mode", "kept"), [(0o600, 0o600), (0o400, 0o400), (0o640, 0o640), (0o666, 0o640)])
def test_rotation_keeps_the_owner_and_group_and_a_safe_mode(tmp_path, mode, kept):
    (path := tmp_path / "key").write_text(LINE)
    owner = (65534, 7440) if os.geteuid() == 0 else (os.geteuid(), [os.getegid(), *os.getgroups()][-1])
    os.chown(path, *owner)
    path.chmod(mode)
    for step in (rotate, retire):
        step(path)
        assert (path.stat().st_uid, path.stat().st_gid, path.stat().st_mode & 0o777) == (*owner, kept)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs another owner")
def test_rotation_that_would_lock_the_owner_out_changes_nothing(tmp_path, monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    (path := tmp_path / "key").write_text(LINE)
    os.chown(path, 65534, 7440)
    monkeypatch.setattr(os, "chown", refuse)
    with pytest.raises(PermissionError, match="sudo"):
        rotate(path)
    assert (path.read_text(), list(tmp_path.iterdir())) == (LINE, [path])


def test_failed_write_leaves_key_file_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "key"
    path.write_text(LINE)

    def fail_disk_full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail_disk_full)
    with pytest.raises(OSError, match="No space left"):
        rotate(path)
    assert path.read_text() == LINE
    assert list(tmp_path.iterdir()) == [path]


def test_derived_secrets_follow_hkdf_sha256_and_never_change() -> None:
    key = ClusterKey.from_secret(SECRET)
    assert key.ca_seed == _hkdf_sha256(SECRET, b"edgecache 1 certificate authority")
    token = base64.urlsafe_b64decode(key.token + "=")
    assert token == _hkdf_sha256(SECRET, b"edgecache 1 http bearer token")
    # Fixed, so that a node of this version and one of the next are members of one cluster.
    assert key.ca_seed.hex() == "bd37e860ccf8debafa65214d89d0971601aec2d13e60e74bb7cb791e6143dc07"
    assert key.name == _hkdf_sha256(SECRET, b"edgecache 1 key name")[:16].hex()
    assert key.token == "RhWqNq8wV13AcJc_Il_YvFROhELXgjTYNKtCCosh9fU"


def test_reads_key_without_newline_and_through_symlink(tmp_path: Path) -> None:
    for name, content in {"unix": LINE, "dos": LINE.replace("\n", "\r\n"), "bare": LINE.strip()}.items():
        (tmp_path / name).write_bytes(content.encode())
        (tmp_path / f"link-{name}").symlink_to(tmp_path / name)
        assert read_keys(tmp_path / f"link-{name}") == (ClusterKey.from_secret(SECRET),)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "expected one line, edgecache-key-1: and 64 hexadecimal digits"),
        (LINE[:-2].encode(), "expected one line"),
        (2 * LINE.encode(), "expected one line"),
        (LINE.encode() + OTHER_LINE.encode() + OTHER_LINE.replace("11", "22").encode(), "expected one line"),
        (LINE.upper().encode(), "expected one line"),
        (b"\xff\x00" * 40, "expected one line"),
        (LINE.replace("-1:", "-2:").encode(), "the key has format 2; this release supports format 1"),
        (bytes(FILE_BYTES_MAX + 1), f"more than {FILE_BYTES_MAX} bytes"),
    ],
)
def test_invalid_key_is_rejected_without_leaking_it(content: bytes, message: str, tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.write_bytes(content)
    with pytest.raises(InvalidValue, match=message) as exc_info:
        read_keys(path)
    assert str(path) in str(exc_info.value)
    assert SECRET.hex()[:8] not in str(exc_info.value)


def test_a_missing_or_special_key_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidValue, match="No such file or directory; create one with edgecache key new FILE"):
        read_keys(tmp_path / "key")
    with pytest.raises(InvalidValue, match="Is a directory"):
        read_keys(tmp_path)
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(InvalidValue, match="not a regular file"):
        read_keys(tmp_path / "fifo")


def test_key_passed_as_path_is_not_leaked() -> None:
    with pytest.raises(InvalidValue, match="expected a file path") as exc_info:
        read_keys(Path(LINE.strip()))
    assert SECRET.hex() not in str(exc_info.value)


@pytest.mark.parametrize(("mode", "warned"), [(0o600, False), (0o400, False), (0o640, True), (0o644, True)])
def test_warns_if_other_users_can_read_key(
    mode: int, warned: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "key"
    path.write_text(LINE)
    path.chmod(mode)
    with caplog.at_level(logging.WARNING):
        read_keys(path)
    assert ("chmod 600" in caplog.text) is warned


@pytest.mark.parametrize(
    ("owner", "mode", "stores_modes", "is_refused"),
    [
        (41501, 0o644, True, True),
        (41501, 0o640, True, False),
        (41501, 0o644, False, False),
        (0, 0o644, True, False),
        (41502, 0o644, True, False),
    ],
)
def test_node_refuses_a_public_key_only_if_its_chmod_would_help(
    owner, mode, stores_modes, is_refused, tmp_path, monkeypatch
):
    path = tmp_path / "key"
    path.write_text(LINE)
    monkeypatch.setattr(file_systems, "stores_modes", lambda descriptor: stores_modes)
    isolate(monkeypatch, cluster_key, "os").geteuid = lambda: 41501 if owner else 0
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", lambda _: SimpleNamespace(st_uid=owner, st_mode=stat.S_IFREG | mode))
        keys = read_keys(path)
        if is_refused:
            with pytest.raises(InvalidValue, match=f"run chmod 600 {path}"):
                cluster_key.read_node_keys(path)
        else:
            assert cluster_key.read_node_keys(path) == keys


def test_the_repr_of_a_key_hides_its_secrets() -> None:
    key = ClusterKey.from_secret(SECRET)
    for text in (repr(key), str(key)):
        assert text == "ClusterKey()"


@pytest.mark.parametrize(
    ("owner", "mode", "warned"), [(0, 0o440, False), (0, 0o460, True), (0, 0o444, True), (10001, 0o440, True)]
)
def test_kubernetes_secret_may_be_read_through_its_group(
    owner: int, mode: int, warned: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "key").write_text(LINE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("os.geteuid", lambda: 10001)
        patch.setattr("os.fstat", lambda _: SimpleNamespace(st_uid=owner, st_mode=stat.S_IFREG | mode))
        read_keys(tmp_path / "key")
    assert ("chmod 600" in caplog.text) is warned


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
def test_key_file_may_have_comments_which_survive_a_rotation(tmp_path, encoding):
    path = tmp_path / "key"
    path.write_bytes(f"# Café\r\n\r\n{LINE.strip()}  # May\r\n#{OTHER_LINE}".encode(encoding))
    assert read_keys(path) == (ClusterKey.from_secret(SECRET),)
    rotate(path)
    new, previous = read_keys(path)
    assert previous == ClusterKey.from_secret(SECRET)
    retire(path)
    assert read_keys(path) == (new,)
    text = path.read_text("cp1252" if encoding == "cp1252" else "utf-8")
    assert text.splitlines()[1:] == ["# Café", "# May", f"#{OTHER_LINE.strip()}"]


def test_pasted_key_with_an_invisible_character_is_retired(tmp_path):
    (path := tmp_path / "key").write_text(f"{OTHER_LINE}{LINE[:30]}\u200b{LINE[30:]}", "utf-8")
    retire(path)
    assert path.read_text() == OTHER_LINE


def test_rotation_never_makes_the_file_too_large_to_read(tmp_path):
    (path := tmp_path / "key").write_text(text := LINE.ljust(FILE_BYTES_MAX, "#"))
    with pytest.raises(InvalidValue, match="Shorten its comments"):
        rotate(path)
    assert path.read_text() == text
