"""Which versions the table accepts, keeps and refuses."""

from itertools import permutations

import pytest
from edgecache.node.validity.versions import version_table
from edgecache.node.validity.versions.errors import StaleVersion, UnknownEncoder
from edgecache.node.validity.versions.refusals import spell
from edgecache.node.validity.versions.version_table import VersionRecord
from edgecache.protocol.errors import EdgeCacheError, InvalidValue
from edgecache.protocol.messages import VERDICTS_MAX, DimensionRecord

from tests.factories import new_versions

from .helpers import OWN, declared, knowing, weights

OLD, NEW, LATER = map(weights, (1, 2, 3))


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


# Which fingerprints an invalidation refuses, and how nodes come to agree on that.
def keeping(selected, *others, counter=1, own=None):
    versions = knowing(selected, *others, own=own)
    versions.table.make_current(selected.name, selected.version)
    versions.table.accept_only(selected, counter)
    return versions


def test_only_known_weights_of_that_version_are_refused():
    spared = declared("shelf", "local"), weights(1, "other")
    table = keeping(NEW, OLD, *spared).table
    assert table.list_refused("shelf") == [OLD]
    assert all(map(table.is_current, [NEW, LATER, *spared]))


def test_weights_that_only_a_peer_remembers_as_retired_are_refused():
    versions = knowing(NEW)
    versions.registry.merge(OLD, DimensionRecord(ends=1))
    versions.table.accept_only(NEW, 1)
    assert versions.registry.known() == [NEW]
    assert not versions.table.is_current(OLD)


def test_later_plain_versions_keep_a_refusal():
    table = keeping(NEW, OLD).table
    table.merge_current("shelf", VersionRecord(7, "2"))
    table.merge_current("shelf", VersionRecord(8, "local"))
    assert table.list_refused("shelf") == [OLD]


def test_invalidations_that_do_not_know_of_each_other_merge_in_any_order():
    sources = keeping(NEW, OLD), keeping(LATER, NEW, counter=2), keeping(NEW, LATER, counter=3)
    results = []
    for order in permutations(sources):
        table = knowing().table
        for source in order:
            table.fingerprints.merge_records(source.table.fingerprints.records())
        assert list(filter(table.is_current, [OLD, NEW, LATER])) == [NEW]
        results.append(table.fingerprints.records())
    assert results.count(results[0]) == len(results)


def test_full_table_forgets_the_oldest_weights():
    generations = list(map(weights, range(VERDICTS_MAX + 3)))
    versions = knowing()
    for counter, generation in enumerate(generations, 1):
        versions.registry.register(generation)
        versions.table.accept_only(generation, counter)
        versions.registry.retire(generation)
    assert list(filter(versions.table.is_current, generations)) == [*generations[:3], generations[-1]]


@pytest.mark.parametrize("version", [None, "local"])
def test_device_with_refused_weights_reads_the_new_ones_but_does_not_put_under_them(version):
    resolver = keeping(NEW, own=OLD).resolver
    assert resolver.resolve_for_read("shelf", version) == NEW
    with pytest.raises(StaleVersion, match=f"{spell(OLD)}.*{spell(NEW)}"):
        resolver.resolve("shelf", version, declare=True)
    assert resolver.resolve("shelf", spell(NEW), declare=True) == NEW


def test_retired_weights_are_refused_by_name_and_later_ones_are_only_unknown():
    versions = keeping(NEW, OLD)
    versions.registry.unregister(OLD.digest)
    with pytest.raises(StaleVersion):
        versions.resolver.resolve("shelf", spell(OLD))
    with pytest.raises(UnknownEncoder):
        versions.resolver.resolve("shelf", spell(LATER))
