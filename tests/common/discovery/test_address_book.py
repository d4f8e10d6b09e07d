"""Tests for persisting peer addresses."""

from __future__ import annotations

import asyncio
import errno
import json
from pathlib import Path

import pytest
from edgecache.common import files
from edgecache.common.discovery import address_book
from edgecache.common.discovery.address_book import PEERS_MAX, AddressBook, SavedPeer
from edgecache.protocol.messages import Presence


def peer(number: int, host: str = "10.0.0.1") -> SavedPeer:
    return SavedPeer(f"{number:032x}", f"camera-{number}", (host, 7441), f"{number:032x}")


async def test_peers_survive_restart_most_recent_first(tmp_path: Path) -> None:
    book = AddressBook(tmp_path / "peers.json")
    for number in (1, 2, 1):
        book.add(peer(number))
    assert await book.save()
    assert AddressBook(tmp_path / "peers.json").peers() == [peer(1), peer(2)]


@pytest.mark.parametrize(
    ("verdict", "is_recopied"),
    [
        pytest.param({"presence": Presence.REPLICATED, "list_version": 7}, True, id="replicated under 0.10.0"),
        pytest.param({"presence": Presence.AWAY, "list_version": 7}, False, id="away under 0.10.0"),
        pytest.param({"presence": Presence.REPLICATED, "list_version": 0}, False, id="temporary ID"),
        pytest.param({"presence": Presence.REPLICATED, "list_version": 7, "is_recopied": False}, False, id="0.11.0"),
    ],
)
async def test_only_a_replicated_peer_from_before_0_11_counts_as_recopied(
    tmp_path: Path, verdict: dict[str, int], is_recopied: bool
) -> None:
    path = tmp_path / "peers.json"
    saved = {"id": "d4", "name": "d4", "address": ["10.0.0.4", 7441], "boot": "1", **verdict}
    path.write_text(json.dumps({"peers": [saved]}))
    book = AddressBook(path)
    book.add(peer(1))
    assert await book.save()
    assert book.get("d4").is_recopied == AddressBook(path).get("d4").is_recopied == is_recopied


def test_moved_peer_is_saved_with_new_address(tmp_path: Path) -> None:
    book = AddressBook(None)
    book.add(peer(1))
    book.add(peer(1, "10.0.0.2"))
    assert book.peers() == [peer(1, "10.0.0.2")]


def test_saved_peers_are_bounded() -> None:
    book = AddressBook(None)
    for number in range(PEERS_MAX + 5):
        book.add(peer(number))
    assert len(book.peers()) == PEERS_MAX
    assert book.peers()[-1] == peer(5)


async def test_nothing_is_written_when_nothing_changed(tmp_path: Path) -> None:
    path = tmp_path / "peers.json"
    book = AddressBook(path)
    book.add(peer(1))
    assert await book.save()
    before = path.stat().st_ino
    book.add(peer(1))
    assert await book.save()
    assert path.stat().st_ino == before


async def test_concurrent_saves_do_not_conflict(tmp_path: Path) -> None:
    book = AddressBook(tmp_path / "peers.json")
    saves = []
    for number in range(5):
        book.add(peer(number))
        saves.append(asyncio.create_task(book.save()))
    assert all(await asyncio.gather(*saves))
    assert len(AddressBook(tmp_path / "peers.json").peers()) == 5


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\x00\xff",
        b"[]",
        b'{"peers": 3}',
        b'{"peers": [{"id": "", "name": "", "address": ["10.0.0.1", 7441], "boot": ""}]}',
        b'{"peers": [{"id": "a", "name": "", "address": ["10.0.0.1", 0], "boot": ""}]}',
        b'{"peers": [{"id": "a", "name": "a\\nb", "address": ["10.0.0.1", 7441], "boot": ""}]}',
        b'{"peers": [{"id": "a", "name": "", "address": ["10.0.0.1"], "boot": ""}]}',
        b" " * (address_book.FILE_BYTES_MAX + 1),
    ],
)
async def test_invalid_file_is_moved_aside(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "peers.json"
    path.write_bytes(content)
    book = AddressBook(path)
    assert book.peers() == []
    assert path.with_name("peers.json.corrupt").read_bytes() == content
    book.add(peer(1))
    assert await book.save()
    assert AddressBook(path).peers() == [peer(1)]


async def test_a_symlink_is_not_followed(tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.write_text('{"peers": []}')
    path = tmp_path / "peers.json"
    path.symlink_to(elsewhere)
    book = AddressBook(path)
    book.add(peer(1))
    assert await book.save()
    assert elsewhere.read_text() == '{"peers": []}'
    assert AddressBook(path).peers() == [peer(1)]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EROFS, errno.EIO])
async def test_write_failure_is_logged_once_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: int
) -> None:
    book = AddressBook(tmp_path / "peers.json")
    book.add(peer(1))
    with monkeypatch.context() as patch:

        def fail_write(path: Path, content: bytes) -> None:
            raise OSError(code, "no")

        patch.setattr(files, "replace_small_file", fail_write)
        assert not await book.save()
        assert not await book.save()
    assert len(caplog.records) == 1
    assert await book.save()


async def test_writes_back_off_when_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "RETRY_S", 0.02)
    (tmp_path / "peers.json.tmp").mkdir()  # The directory makes every write fail.
    book = AddressBook(tmp_path / "peers.json")
    book.add(peer(1))
    assert book.needs_save
    assert not await book.save()
    assert not book.needs_save
    await asyncio.sleep(0.03)
    assert book.needs_save


async def test_a_book_without_a_file_is_never_saved() -> None:
    book = AddressBook(None)
    book.add(peer(1))
    assert not await book.save()
