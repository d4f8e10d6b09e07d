"""Tests for the fallbacks of platform calls."""

import os
import socket
import sys
from pathlib import Path

import pytest
from edgecache.common import system


def test_memory_file_can_be_sealed_when_python_lacks_memfd_create(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(system.create_memory_file("test", sealable=True), "wb") as file:
        assert not os.get_inheritable(file.fileno())
        system.seal_size(file.fileno())
        with pytest.raises(PermissionError):
            file.truncate(1)
    with pytest.raises(OSError, match="Invalid argument"):
        system.create_memory_file("x" * 1000)


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_temporary_path_is_private_and_removed(platform, monkeypatch):
    monkeypatch.setattr(sys, "platform", platform)
    with system.temporary_path(b"content") as path:
        assert Path(path).read_bytes() == b"content"
        assert Path(path).parent.stat().st_mode & 0o077 == 0
    assert not os.path.exists(path)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems read directly")
def test_read_waiter_reports_data_and_a_closed_peer_but_not_silence():
    ours, theirs = socket.socketpair()
    with ours, theirs, socket.socket() as tcp:
        wait = system.make_read_waiter(ours, 0.001)
        assert not wait()
        theirs.send(b"x")
        assert wait()
        assert ours.recv(1) == b"x"
        theirs.close()
        assert wait()
        assert system.make_read_waiter(tcp, 1) is None
