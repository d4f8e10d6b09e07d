"""Messages name the user who owns a node or a directory."""

import os
import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgecache.common import users

from tests.spies import isolate

ACCOUNTS = {
    0: SimpleNamespace(pw_name="root", pw_shell="/bin/bash"),
    998: SimpleNamespace(pw_name="edgecache", pw_shell="/bin/sh"),
    1000: SimpleNamespace(pw_name="ana", pw_shell="/bin/bash"),
    61234: SimpleNamespace(pw_name="dynamic", pw_shell="/usr/sbin/nologin"),
}


@pytest.fixture(autouse=True)
def accounts(monkeypatch):
    monkeypatch.setattr(pwd, "getpwuid", ACCOUNTS.__getitem__)


def test_services_and_containers_are_not_login_users():
    found = map(users.find_user, [*ACCOUNTS, 999, 1501, 10001, 65534])
    assert [user.name for user in found if user.can_log_in] == ["root", "ana", "1501"]


@pytest.mark.parametrize("foreign", ["share", "share/edgecache", "share/edgecache/lock"])
def test_owner_is_named_but_only_paths_in_the_home_get_a_chown(tmp_path, monkeypatch, foreign):
    def stat(path, **options):
        return SimpleNamespace(st_uid=1000 if path in own else 0)

    path = tmp_path / foreign
    path.mkdir(parents=True)
    root = tmp_path / "share/edgecache"
    assert users.explain_foreign_owner(root) == ""
    own = [parent for parent in path.parents if parent.is_relative_to(tmp_path)]
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", stat)
        fake_os = isolate(patch, users, "os")
        fake_os.geteuid = lambda: 1000
        fake_os.access = lambda path, mode: mode != os.W_OK or path in own
        in_home = users.explain_foreign_owner(root)
        own.clear()
        elsewhere = users.explain_foreign_owner(root)
    assert in_home == f"{path} belongs to user root; `sudo chown -R ana {path}` makes it yours"
    assert elsewhere.endswith("belongs to user root")


def test_containers_count_as_their_owner_and_only_other_login_users_are_neighbors(tmp_path, monkeypatch):
    (tmp_path / "subuid").write_text("# ana:1:9999999\nana:100000:65536\n1501:165536:65536\ngone:231072:65536\n")
    monkeypatch.setattr(users, "_SUBORDINATE_UIDS", tmp_path / "subuid")
    monkeypatch.setattr(pwd, "getpwnam", {"ana": SimpleNamespace(pw_uid=1000)}.__getitem__)
    monkeypatch.setitem(ACCOUNTS, 100500, SimpleNamespace(pw_name="from-ldap", pw_shell="/bin/bash"))
    owners = map(users.find_container_owner, [99999, 100000, 165535, 165536, 231072, 100500])
    assert list(owners) == [99999, 1000, 1000, 1501, 231072, 100500]
    isolate(monkeypatch, users, "os").geteuid = lambda: 1501
    neighbors = map(users.name_neighbor, [None, 0, 998, 61234, 1501, 165536, 1000, 100000])
    assert list(neighbors) == [""] * 6 + ["ana"] * 2
