"""Real nodes and programs under several accounts of one device, as the kernel identifies them."""

import os
import subprocess
from functools import partial

import pytest
from edgecache.common.network.cluster_key import create_key_file

from tests.system.accounts import open_accounts
from tests.system.nodes import CLIENT, NODE
from tests.system.platforms import imitate

SERVICE, OWNER, NEIGHBOR = 901, 41501, 41502
URL = "http://127.0.0.1:7440"
CACHED = """
import edgecache
embed = edgecache.cached(lambda text: print("computed", flush=True) or len(text), name="my-model", version="1")
assert [embed("text"), embed("longer")] == [4, 6]
"""
PLAIN_HTTP = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], 7440)
connection.request("GET", "/v1/entries")
print(connection.getresponse().status, end="")
"""
PUT = "import edgecache, numpy; edgecache.SyncClient().put('ab' * 32, numpy.ones(4, 'f4'), encoder='mine@1')"

TRANSPORT = """
import edgecache, time
from edgecache.client.sync import get_runner
cache = edgecache.SyncClient()
while len(cache.cluster()["members"]) < 2 or get_runner(cache).core.http.current_node.socket is None:
    assert cache.get("ab" * 32, encoder="mine@1") is not None
    time.sleep(0.1)
"""
# Code that takes a node's means to identify its callers.
SANDBOXES = {
    "macos": "",
    "no sock_diag": "from edgecache.common.network import socket_owners; socket_owners._NETLINK_SOCK_DIAG = 31\n",
    "no mapped user": "import ctypes; assert ctypes.CDLL(None).unshare(0x10000000) == 0\n",  # CLONE_NEWUSER
}


@pytest.fixture
def account(lan):
    with open_accounts(lan) as create:
        yield create


def create_key(account, uid):
    create_key_file(path := account.home / "cluster.key")
    os.chown(path, uid, uid)
    return str(path)


def test_keyed_service_serves_admitted_users_and_tokens_but_never_plain_tcp(account):
    service, owner, neighbor = map(account, (SERVICE, OWNER, NEIGHBOR))
    key = create_key(service, SERVICE)
    with service.regular_node("--cluster-key", key, "--admit", str(OWNER)):
        owner.run(PUT)
        assert service.run(PLAIN_HTTP, "127.0.0.1")[0] == "401"  # A forwarder may run as the node's user.
        assert f"--admit {NEIGHBOR}" in neighbor.run(CLIENT, "ls", succeeds=False)[1]
        token = service.run(CLIENT, "key", "token", key)[0]
        assert "ab" * 6 in neighbor.run(CLIENT, "ls", EDGECACHE_TOKEN=token)[0]

        output, errors = neighbor.run(CACHED)
        assert (output, errors.count(f"--admit {NEIGHBOR}")) == ("computed\n" * 2, 1)
        assert neighbor.run(CACHED)[0] == ""
        assert "my-model" not in owner.run(CLIENT, "status")[0]


def test_owner_needs_no_token_at_debians_address_for_the_host_name(account):
    owner = account(OWNER)
    with owner.regular_node("--cluster-key", create_key(owner, OWNER), "--listen", "0.0.0.0:7440"):
        owner.run(PUT, EDGECACHE_URL="http://127.0.1.1:7440")


def test_node_without_netlink_names_the_cause(account):
    deny = "import ifaddr, os\ndef deny(): raise OSError(97, os.strerror(97))\nifaddr.get_adapters = deny\n"
    errors = account(OWNER).run(deny + NODE, "--no-encoder", "--no-mdns", succeeds=False)[1]
    assert "allow AF_NETLINK" in errors
    assert "port" not in errors.replace("supported", "")


def test_keyless_node_serves_only_its_user(account):
    owner, neighbor = account(OWNER), account(NEIGHBOR)
    with owner.regular_node():
        assert [each.run(PLAIN_HTTP, "127.0.0.1")[0] for each in (owner, neighbor)] == ["200", "403"]
        seed = "--listen", "127.0.0.1:7450", "--seed", "127.0.0.1:7441", "--admit", str(OWNER)
        with neighbor.regular_node(*seed), owner.regular_node("--listen", "127.0.0.1:7460", *seed[2:4]):
            wait = "import edgecache, time\nwhile len(edgecache.SyncClient().cluster()['members']) < 2: time.sleep(0.1)"
            owner.run(wait)
            members = owner.run(CLIENT, "peers", "--json")[0]
    assert ":7460" in members
    assert ":7450" not in members


def test_program_uses_a_neighbors_open_node_only_if_the_url_names_it(account):
    owner, neighbor = account(OWNER), account(NEIGHBOR)
    with neighbor.regular_node("--insecure"):
        for program in (PUT,), (CLIENT, "ls"):
            errors = owner.run(*program, succeeds=False)[1]
            assert f"belongs to user {NEIGHBOR}; to use it anyway, set EDGECACHE_URL={URL}" in errors
        owner.run(CACHED)
        assert "my-model" not in neighbor.run(CLIENT, "status")[0]
        assert "my-model" in owner.run(CLIENT, "status")[0]
        owner.run(CACHED, EDGECACHE_URL=URL)
        assert "my-model" in neighbor.run(CLIENT, "status")[0]


def test_private_node_does_not_stand_in_for_a_neighbors_node_that_admits_the_user(account):
    owner, admitted, stranger = map(account, (OWNER, NEIGHBOR, NEIGHBOR + 1))
    stats = "import edgecache; edgecache.SyncClient().stats()"
    with owner.regular_node("--admit", str(NEIGHBOR)):
        assert admitted.run(CACHED)[1].count(f"the node of user {OWNER} admits you") == 1
        for program in (CLIENT, "ls"), (stats,):
            errors = admitted.run(*program, succeeds=False)[1]
            assert f"EDGECACHE_URL={URL}" in errors
            assert "http://private.localhost" in errors

        assert "admits you" not in stranger.run(CACHED + "embed.cache_clear()")[1]
        assert "private" not in stranger.run(CLIENT, "ls")[1]
        stranger.run(stats)


@pytest.mark.parametrize("sandbox", SANDBOXES)
def test_node_that_cannot_identify_callers_serves_only_those_with_its_users_key(account, sandbox):
    owner, neighbor = account(OWNER), account(NEIGHBOR)
    if sandbox == "macos":
        owner.environment |= imitate("macos", owner.home.parent)
        neighbor.environment["PYTHONPATH"] = owner.environment["PYTHONPATH"]
    start = partial(owner.regular_node, prelude=SANDBOXES[sandbox])
    seed = "--seed", "127.0.0.1:7441"
    with (
        start("--listen", "0.0.0.0:7440"),
        neighbor.regular_node("--listen", "127.0.0.1:7450", "--admit", str(OWNER), *seed),
        start("--listen", "127.0.0.1:7460", *seed),
    ):
        assert b"0.0.0.0:74" not in subprocess.check_output([*owner.inside, "ss", "-Hltun"])
        owner.run(PUT)
        owner.run(TRANSPORT)
        assert ":7450" not in owner.run(CLIENT, "peers", "--json")[0]

        assert neighbor.run(PLAIN_HTTP, "127.0.0.1")[0] == "401"
        neighbor.run(CLIENT, "ls", "--url", URL, succeeds=False)
        token = owner.run(CLIENT, "key", "token", str(owner.root / "user.key"))[0]
        assert "ab" * 6 in neighbor.run(CLIENT, "ls", EDGECACHE_TOKEN=token)[0]

        assert "Started a private" in neighbor.run(CACHED)[1]
        assert "my-model" in neighbor.run(CLIENT, "status")[0]
    assert "Started a private" in owner.run(CACHED)[1]
