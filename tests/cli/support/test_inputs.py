"""Tests for reading files and pipes."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgecache.cli.support import inputs as client_reading
from edgecache.cli.support.inputs import OversizedFile, read_file
from edgecache.client.errors import Unreadable
from edgecache.protocol.keys import digest_of


async def test_oversized_file_yields_its_digest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_reading, "FILE_BYTES_MAX", 100)
    monkeypatch.setattr(client_reading, "_CHUNK_BYTES", 7)
    file = tmp_path / "photo.jpg"
    file.write_bytes(b"x" * 10)
    assert await read_file(str(file), 10) == b"x" * 10
    file.write_bytes(b"x" * 100)
    assert await read_file(str(file), 10) == OversizedFile(digest_of(b"x" * 100), 100, 10)
    file.write_bytes(b"x" * 101)
    with pytest.raises(Unreadable, match="101 bytes; the limit for an image is 100"):
        await read_file(str(file), 10)


@pytest.mark.parametrize("reported_bytes", [0, 3, 50])
async def test_file_is_read_whole_if_its_size_changes(tmp_path, monkeypatch, reported_bytes) -> None:
    (file := tmp_path / "photo.jpg").write_bytes(data := b"0123456789")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fstat", lambda _: SimpleNamespace(st_size=reported_bytes, st_mode=0))
        assert await read_file(str(file), 10) == data
        assert await read_file(str(file), 9) == OversizedFile(digest_of(data), 10, 9)


async def test_unreadable_file_reports_the_reason(tmp_path: Path) -> None:
    with pytest.raises(Unreadable, match="No such file or directory"):
        await read_file(str(tmp_path / "vanished.jpg"))
    with pytest.raises(Unreadable, match="Is a directory"):
        await read_file(str(tmp_path))


async def test_waiting_for_a_pipe_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    writer = threading.Thread(target=pipe.write_bytes, args=[b"x" * 100_000])
    writer.start()
    assert await read_file(str(pipe)) == b"x" * 100_000
    writer.join()
    monkeypatch.setattr(client_reading, "WRITER_TIMEOUT_S", 0.01)
    with pytest.raises(Unreadable, match=r"nothing was written to this pipe within 0.01 s"):
        await read_file(str(pipe))
