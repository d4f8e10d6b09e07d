"""Which versions the table accepts, keeps and refuses."""

import pytest
from edgecache.node.validity.versions import version_table
from edgecache.node.validity.versions.version_table import VersionRecord
from edgecache.protocol.errors import EdgeCacheError, InvalidValue

from tests.factories import new_versions

from .helpers import OWN, knowing


def test_full_table_does_not_evict_an_invalidation_for_an_older_one(monkeypatch):
    monkeypatch.setattr(version_table, "ENCODERS_MAX", 1)
    table = knowing().table
    assert [table.merge_current(name, VersionRecord(counter, "1", "")) for name, counter in [("a", 5), ("b", 4)]] == [
        True,
        False,
    ]
    assert list(table.current()) == ["a"]


def test_refused_versions_are_explained_until_they_are_accepted_again():
    table = knowing(own=OWN).table
    table.make_current(OWN.name, "2")
    table.make_current("function:f", "w")
    table.make_current("read", "2")
    for name, version in ("function:f", "v+image"), ("read", "1"):
        with pytest.raises(EdgeCacheError):
            table.check_current(name, version, is_write=name != "read")
    assert [reason for reason, _ in table.explain_refusals()] == [
        "function:f: requested version v, but w is current",
        f"{OWN.name}: requested version 1, but 2 is current",
    ]
    table.make_current(OWN.name, "1")
    table.make_current("function:f", "v")
    assert table.explain_refusals() == []


def test_malformed_version_is_refused_from_users_and_peers():
    table = new_versions().table
    with pytest.raises(InvalidValue):
        table.check_change("known", "", is_pending=False)
    with pytest.raises(InvalidValue):
        table.merge_current("known", VersionRecord(1, ""))
    assert table.current() == {}


def test_invalidation_supersedes_a_pending_version_with_the_same_counter_in_either_order():
    first, second, record = new_versions().table, new_versions().table, VersionRecord(5, "2")
    assert [first.merge_pending("known", record), first.merge_current("known", record)] == [True, True]
    assert [second.merge_current("known", record), second.merge_pending("known", record)] == [True, False]
    assert first.pending() == second.pending() == {}
