"""Which fingerprints an invalidation refuses, and how nodes come to agree on that."""

from itertools import permutations

import pytest
from edgecache.node.validity.versions.errors import StaleVersion, UnknownEncoder
from edgecache.node.validity.versions.refusals import spell
from edgecache.node.validity.versions.version_table import VersionRecord
from edgecache.protocol.messages import VERDICTS_MAX, DimensionRecord

from .helpers import declared, knowing, weights

OLD, NEW, LATER = map(weights, (1, 2, 3))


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
