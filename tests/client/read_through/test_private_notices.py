"""A program is told when its data directory belongs to another user."""

import os

from edgecache import Client
from edgecache.client.client import get_core
from edgecache.client.read_through.private_notices import PrivateNotices
from edgecache.common import private_node, users

from tests.spies import isolate


def test_owner_of_an_unwritable_directory_is_named(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    other_user = isolate(monkeypatch, users, "os")
    other_user.geteuid = lambda: 41501
    other_user.access = lambda path, mode: False
    PrivateNotices(get_core(Client(private_node.URL)).http).inspect({"evictions": 0, "tiers": {}})
    [warning] = caplog.messages
    assert f"{tmp_path} belongs to user {users.find_user(os.geteuid()).name}" in warning
