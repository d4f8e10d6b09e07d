"""The kernel tells which user owns a loopback socket."""

import os
import socket
import sys

import pytest
from edgecache.common.network import socket_owners

from tests.spies import isolate

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs sock_diag")

# Only root can give a socket away.
SERVER, CLIENT = (41501, 41502) if os.geteuid() == 0 else (os.geteuid(), os.geteuid())


def owned_by(uid, sock):
    os.fchown(sock.fileno(), uid, -1)
    return sock


@pytest.fixture(params=[("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.0.1.1"), ("::1", "::1")], ids=str)
def ends(request):
    """A listening socket, and a client whose connection it has yet to accept."""
    listen_host, host = request.param
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((listen_host, 0), family=family)
    except OSError:
        pytest.skip("this machine has no IPv6")
    with owned_by(SERVER, listener), owned_by(CLIENT, socket.socket(family)) as client:
        client.connect((host, listener.getsockname()[1]))
        yield listener, client


def test_each_end_finds_the_other(ends):
    listener, client = ends
    assert socket_owners.find_server(client) == SERVER
    with owned_by(SERVER, listener.accept()[0]) as accepted:
        assert socket_owners.find_peer(accepted) == CLIENT
        listener.close()
        assert socket_owners.find_listener(client.getpeername()) is None
        assert socket_owners.find_server(client) == SERVER


def test_client_that_is_bound_to_the_loopback_interface_is_found():
    with socket.create_server(("127.0.0.1", 0)) as listener, owned_by(CLIENT, socket.socket()) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        client.connect(listener.getsockname())
        with listener.accept()[0] as accepted:
            assert socket_owners.find_peer(accepted) == CLIENT


def test_client_that_has_closed_its_socket_is_not_taken_for_root(ends):
    listener, client = ends
    client.sendall(b"a request")
    client.close()
    with listener.accept()[0] as accepted:
        assert socket_owners.find_peer(accepted) is None


def test_client_that_has_only_finished_sending_is_still_found(ends):
    listener, client = ends
    client.shutdown(socket.SHUT_WR)
    with listener.accept()[0] as accepted:
        assert socket_owners.find_peer(accepted) == CLIENT


def test_sender_of_a_datagram_is_found_while_its_socket_is_open():
    if not socket_owners.can_find_owners(socket.SOCK_DGRAM):
        pytest.skip("this kernel lacks udp_diag")
    with owned_by(CLIENT, socket.socket(type=socket.SOCK_DGRAM)) as sender:
        sender.bind(("127.0.0.1", 0))
        address = sender.getsockname()
        assert socket_owners.find_sender(address) == CLIENT
    assert socket_owners.find_sender(address) is None


def test_sandbox_without_netlink_finds_nobody(ends, monkeypatch):
    def refuse(*arguments):
        raise OSError("Address family not supported by protocol")

    isolate(monkeypatch, socket_owners, "socket").socket = refuse
    assert socket_owners.find_server(ends[1]) is None
