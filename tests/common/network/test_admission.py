"""Which users a node admits, and how a keyless node's peer port treats the others."""

import asyncio
import os
import socket
import struct
import sys
from unittest.mock import Mock

import pytest
from edgecache.common.network import admission, local, socket_owners
from edgecache.common.network.admission import AdmittedUsers, LoopbackNetwork
from edgecache.common.user_namespaces import GROUPS, USERS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux identifies users")

OTHER = 41501
CONTAINER = 231072
NOBODY = 65534


def test_only_the_own_user_root_and_the_named_ones_are_admitted(monkeypatch):
    monkeypatch.setattr(admission, "find_container_owner", lambda uid: OTHER if uid == CONTAINER else uid)
    monkeypatch.setattr(admission, "find_groups", lambda uid: [77] if uid == OTHER else [])
    candidates = os.geteuid(), 0, OTHER, CONTAINER, OTHER + 1

    def admitted(users):
        return [users.includes(uid) for uid in candidates]

    assert admitted(AdmittedUsers(("not-created-yet",))) == [True, True, False, False, False]
    assert admitted(AdmittedUsers((str(OTHER),))) == [True, True, True, True, False]
    assert admitted(AdmittedUsers((str(CONTAINER),))) == [True, True, False, True, False]
    assert admitted(AdmittedUsers(group=77)) == [True, True, True, True, False]
    assert AdmittedUsers(group=77).includes(OTHER + 1, process_groups={77})


@pytest.mark.parametrize("is_in_namespace", [False, True])
async def test_id_of_all_outsiders_is_neither_admitted_nor_recommended(monkeypatch, is_in_namespace):
    for id_map in USERS, GROUPS:
        monkeypatch.setattr(id_map, "is_partial", lambda: is_in_namespace)
    monkeypatch.setattr(socket_owners, "find_listener", lambda _: NOBODY)
    outsider = Mock(family=socket.AF_UNIX)
    outsider.getsockopt.side_effect = lambda _, option, size: struct.pack("III", NOBODY, NOBODY, NOBODY)
    assert local.peer_credentials(outsider)[1] == (set() if is_in_namespace else {NOBODY})
    for users in AdmittedUsers((str(NOBODY),)), AdmittedUsers(group=NOBODY):
        assert users.admits(outsider) != is_in_namespace
        assert bool(users.list_unseen()) == is_in_namespace
    assert ("--admit" in AdmittedUsers().explain_refusal(outsider)) != is_in_namespace
    with pytest.raises(ConnectionRefusedError, match="--cluster-key" if is_in_namespace else "--admit"):
        await LoopbackNetwork(AdmittedUsers()).connect(asyncio.Protocol, ("127.0.0.1", 1))


def test_user_that_cannot_be_identified_is_refused():
    with socket.socket() as unconnected:
        assert "cannot tell which user" in AdmittedUsers().explain_refusal(unconnected)


@pytest.mark.parametrize("is_admitted", [False, True])
async def test_peers_are_checked_in_both_directions(monkeypatch, is_admitted):
    for lookup in "find_peer", "find_listener":
        monkeypatch.setattr(socket_owners, lookup, lambda _: OTHER)
    network = LoopbackNetwork(AdmittedUsers((str(OTHER),) if is_admitted else ()))

    class Greeter(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(b"hello")
            transport.close()

    server = await network.listen(Greeter, ("127.0.0.1", 0))
    reader, writer = await asyncio.open_connection(*server.address)
    assert await reader.read() == (b"hello" if is_admitted else b"")
    writer.close()
    if is_admitted:
        assert isinstance(await network.connect(Greeter, server.address), Greeter)
    else:
        with pytest.raises(ConnectionRefusedError, match=f"--admit {OTHER}"):
            await network.connect(Greeter, server.address)
    server.close()


async def test_datagrams_of_other_users_are_dropped(monkeypatch):
    monkeypatch.setattr(socket_owners, "find_sender", Mock(side_effect=[OTHER, None, os.geteuid()]))
    received = asyncio.Queue()
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        address = probe.getsockname()
    sockets = await LoopbackNetwork(AdmittedUsers()).bind_datagrams(lambda data, _: received.put_nowait(data), address)
    for data in b"other", b"closed", b"own":
        sockets.send(data, address)
    assert await received.get() == b"own"
    sockets.close()
