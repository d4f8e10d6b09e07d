"""A program is told when its node or its data directory belongs to another user."""

import os
import sys

import pytest
from edgecache import Client
from edgecache.client import private_notices
from edgecache.client.client import get_core
from edgecache.client.private_notices import PrivateNotices
from edgecache.common import private_node, users
from edgecache.common.network import local

from tests.spies import isolate


@pytest.mark.skipif(sys.platform != "linux", reason="needs peer credentials")
@pytest.mark.parametrize(
    ("uid", "is_chosen", "count"),
    [(41501, False, 1), (41501, True, 0), (998, False, 0), (os.geteuid(), False, 0)],
    ids=["neighbor", "chosen neighbor", "service", "own"],
)
async def test_node_of_another_login_user_is_reported_once(node, connect, monkeypatch, caplog, uid, is_chosen, count):
    monkeypatch.setattr(local, "peer_credentials", lambda connection: (uid, set()))
    chosen = await connect(node)
    described = (await chosen.cluster())["node"]
    for _ in range(2):
        async with Client(node.url if is_chosen else None) as client:
            http = get_core(client).http
            notices = PrivateNotices(http)
            http.nodes.local_url = node.url
            await client.stats()
            http.discovery.starts_private_node = True
            with local.listen_unix(described["id"], described["boot"]):
                notices.record_node()
    assert caplog.text.count(f"Using the edgecache node of user {uid} at {node.url}") == count
    assert len([each for each in caplog.records if each.name == private_notices.__name__]) == count


def test_owner_of_an_unwritable_directory_is_named(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    other_user = isolate(monkeypatch, users, "os")
    other_user.geteuid = lambda: 41501
    other_user.access = lambda path, mode: False
    PrivateNotices(get_core(Client(private_node.URL)).http).inspect({"evictions": 0, "tiers": {}})
    [warning] = caplog.messages
    assert f"{tmp_path} belongs to user {users.find_user(os.geteuid()).name}" in warning
