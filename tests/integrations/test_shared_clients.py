"""A process has one client for each configuration, however many functions it decorates or unpickles."""

import copy
import pickle
import threading
from multiprocessing.reduction import ForkingPickler

import edgecache
import pytest
from edgecache.integrations import shared_clients
from edgecache.integrations.shared_clients import get_shared_client

URL = "http://127.0.0.1:1"
TABLE = shared_clients._clients  # Other fixtures replace this table with an unbounded one.


@pytest.fixture(autouse=True)
def no_clients(monkeypatch):
    monkeypatch.setattr(shared_clients, "_clients", copy.copy(TABLE))
    shared_clients._clients.clear()
    monkeypatch.setenv("EDGECACHE_URL", URL)


@pytest.mark.parametrize("dumps", [pickle.dumps, ForkingPickler.dumps])
@pytest.mark.parametrize("has_client", [False, True])
def test_decorating_and_unpickling_start_no_further_threads(dumps, has_client):
    with edgecache.SyncClient(URL) as client:
        cache = edgecache.cached(name="model", version="1", client=client if has_client else None)
        first = pickle.loads(dumps(cache(abs)))  # noqa: S301
        threads = set(threading.enumerate())
        copies = [pickle.loads(dumps(cache(abs))) for _ in range(10)]  # noqa: S301
        assert set(threading.enumerate()) <= threads
        assert all(each.cache is first.cache for each in copies), "they warn once between them"


def test_new_namespace_gets_a_new_client(monkeypatch, tmp_path):
    clients = [get_shared_client(None, 1)]
    monkeypatch.setenv("EDGECACHE_NAMESPACE", str(tmp_path / "secret"))
    for letter in "ab":
        (tmp_path / "secret").write_text(letter * 16)
        clients.append(get_shared_client(None, 1))
    assert len({*clients, get_shared_client(None, 1)}) == 3


def test_table_is_bounded():
    first = get_shared_client(None, 1)
    for number in range(shared_clients.CLIENTS_MAX):
        get_shared_client(None, 2 + number)
    assert get_shared_client(None, 1) is not first
