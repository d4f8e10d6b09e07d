"""A program's side of shared states, against real nodes. It needs no language model."""

import secrets
from types import SimpleNamespace

import numpy as np
import pytest
from edgecache import InvalidValue, SyncClient
from edgecache.integrations.engines.sealed_states import derive_key
from edgecache.integrations.engines.shared_states import (
    PIECE_BYTES_MIN,
    PIECES_IN_FLIGHT,
    QUEUE_S,
    PieceSizer,
    SharedStates,
)
from edgecache.integrations.statistics import ChatStatistics
from edgecache.protocol.states import CHUNK_BYTES, PIECE_BYTES_MAX

from tests.system.nodes import Nodes, edgecache, until
from tests.system.releases import extract_release

STATE = np.frombuffer(b"a revealing state " * 200_000, np.uint8)  # Several of the largest pieces.


def new_key():
    return derive_key(b"model", secrets.token_bytes())


def open_states(client):
    statistics = ChatStatistics()
    return SharedStates(client, statistics), statistics.snapshot


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    key = str(folder / "cluster.key")
    assert edgecache("key", "new", key, url="http://127.0.0.1:1").returncode == 0
    reader = edgecache("key", "token", "--read-only", key, url="http://127.0.0.1:1").stdout.strip()
    nodes = Nodes(folder, is_forked=True)
    try:
        flags = "--no-mdns", "--no-encoder", "--cluster-key", key
        server = nodes.start(*flags, "--disk", "128MiB")
        kiosk = nodes.start(*flags, "--seed", server.peer)
        with SyncClient(server.url, cluster_key=key) as owner, SyncClient(kiosk.url, token=reader) as public:
            until(lambda: len(owner.members()[1]) == len(public.members()[1]) == 2, "two members")
            yield SimpleNamespace(owner=owner, public=public, key=key, server=server, kiosk=kiosk, folder=folder)
    finally:
        nodes.kill_all()


@pytest.mark.parametrize("size_bytes", [1, CHUNK_BYTES - 28, PIECE_BYTES_MIN, len(STATE)])
def test_kiosk_with_a_read_only_token_fetches_a_state_and_its_node_keeps_no_copy(site, size_bytes):
    key = new_key()
    kiosk, info = open_states(site.public)
    assert kiosk.start_fetch(key).result() is None
    open_states(site.owner)[0].share(key, STATE[:size_bytes])
    assert np.array_equal(kiosk.start_fetch(key).result(), STATE[:size_bytes])
    assert (info().bypasses, info().state_bytes > size_bytes) == ({}, True)
    assert site.public.stats()["states"]["items"] == site.public.stats()["items"] == 0


def test_states_are_encrypted_unlisted_and_on_their_own_line_of_status(site, monkeypatch):
    monkeypatch.setenv("EDGECACHE_CLUSTER_KEY", site.key)
    open_states(site.owner)[0].share(new_key(), STATE)
    assert not any(b"revealing" in path.read_bytes() for path in (site.folder / "n1").rglob("*") if path.is_file())
    assert edgecache("ls", "-q", url=site.kiosk.url).stdout == ""
    status = edgecache("status", url=site.server.url).stdout
    assert f"{site.owner.stats()['states']['items']} shared" in status.partition("\nstates ")[2].splitlines()[0]
    assert "reuse/states" not in status


def test_clear_erases_all_states(site, monkeypatch):
    monkeypatch.setenv("EDGECACHE_CLUSTER_KEY", site.key)
    server, key = open_states(site.owner)[0], new_key()
    for _ in range(2):
        server.share(key, STATE)
        assert server.fetch(key) is not None
        result = edgecache("clear", "--encoder", "reuse/states", "--yes", url=site.kiosk.url)
        assert (result.returncode, server.fetch(key)) == (0, None), result.stderr
        until(lambda: site.owner.stats()["states"]["items"] == 0, "the erasure")


def test_state_in_a_namespace_needs_its_secret(site):
    key, secret = new_key(), secrets.token_hex()
    with SyncClient(site.server.url, cluster_key=site.key, namespace=secret) as client:
        open_states(client)[0].share(key, STATE)
    for namespace, is_found in (secret, True), (secrets.token_hex(), False), (None, False):
        with SyncClient(site.kiosk.url, cluster_key=site.key, namespace=namespace) as client:
            assert (open_states(client)[0].fetch(key) is not None) == is_found


def test_refused_state_is_reported_with_its_cause(site):
    with SyncClient(site.kiosk.url, cluster_key=site.key) as diskless, SyncClient("http://127.0.0.1:1") as absent:
        for client, cause in (site.public, "read-only"), (diskless, "--disk"), (absent, "127.0.0.1:1"):
            states, info = open_states(client)
            key = new_key()
            states.share(key, STATE)
            (reason,) = info().bypasses
            assert (cause in reason, info().unshared_states, states.fetch(key)) == (True, 1, None), reason


def test_state_with_another_secret_is_a_miss_until_it_is_shared_again(site):
    key = new_key()
    states, info = open_states(site.owner)
    states.share(key._replace(secret=new_key().secret), STATE)
    assert states.fetch(key) is None
    assert "damaged" in next(iter(info().bypasses))
    states.share(key, STATE)
    assert np.array_equal(states.fetch(key), STATE)


def test_state_that_is_damaged_on_the_disk_is_a_miss(tmp_path):
    nodes = Nodes(tmp_path, is_forked=True)
    try:
        node = nodes.start("--no-mdns", "--no-encoder", "--disk", "32MiB")
        with SyncClient(node.url) as client:
            states, key = open_states(client)[0], new_key()
            states.share(key, STATE)
            with max((tmp_path / "n1").rglob("*"), key=lambda path: path.stat().st_size).open("r+b") as file:
                file.seek(100_000)
                file.write(b"damage")
            assert states.fetch(key) is None
            states.share(key, STATE)
            assert np.array_equal(states.fetch(key), STATE)
        path = f"/v1/states/{key.name.hex()}"
        assert node.request("PUT", path, b"").status == 400
        assert [node.get(f"{path}?{query}").status for query in ("size=0", "start=-1", "stop=1")] == [400] * 3
    finally:
        nodes.kill_all()


@pytest.mark.soak
def test_node_of_0_13_refuses_to_share_and_receives_no_state(tmp_path):
    nodes = Nodes(tmp_path)
    try:
        flags = "--no-mdns", "--no-encoder", "--disk", "32MiB"
        old = nodes.start(*flags, environment=extract_release("2d4978c", tmp_path))
        new = nodes.start(*flags, "--seed", old.peer)
        old.until_members(2)
        key = new_key()
        with SyncClient(old.url) as old_client, SyncClient(new.url) as new_client:
            open_states(new_client)[0].share(key, STATE)
            assert open_states(new_client)[0].fetch(new_key()) is None
            assert open_states(old_client)[0].start_fetch(key).result() is None
            with pytest.raises(InvalidValue, match="Upgrade"):
                open_states(old_client)[0].fetch(key)
            new.terminate()
            assert old_client.stats()["bytes_in"] == old_client.stats()["tiers"]["disk"]["items"] == 0
    finally:
        nodes.kill_all()


@pytest.mark.parametrize("round_trip_s", [0.001, 0.02])
@pytest.mark.parametrize("mbit_per_s", [20, 40, 100, 400])
def test_pieces_fill_a_link_but_not_its_queue(mbit_per_s, round_trip_s):
    bytes_per_s = mbit_per_s * 1e6 / 8
    sizer = PieceSizer()
    sizer.record(PIECE_BYTES_MIN, round_trip_s + PIECE_BYTES_MIN / bytes_per_s)
    for _ in range(20):
        sending_s = sizer.piece_bytes / bytes_per_s
        sizer.record(sizer.piece_bytes, max(round_trip_s + sending_s, PIECES_IN_FLIGHT * sending_s))
    in_flight_s = PIECES_IN_FLIGHT * sizer.piece_bytes / bytes_per_s
    assert PIECE_BYTES_MIN <= sizer.piece_bytes <= PIECE_BYTES_MAX
    assert round_trip_s + sending_s <= in_flight_s < 2 * round_trip_s + 2 * QUEUE_S
