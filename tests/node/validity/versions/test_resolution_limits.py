"""How requests resolve when versions are outdated or missing, and what full version tables keep."""

import pytest
from edgecache.node.validity.versions import feature_dimensions, version_table
from edgecache.node.validity.versions.errors import AmbiguousEncoder, StaleVersion, UnknownEncoder
from edgecache.node.validity.versions.feature_dimensions import RETIREMENTS_MAX, FeatureDimensions
from edgecache.node.validity.versions.version_table import VersionRecord
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.messages import DimensionRecord

from tests.spies import watch

from .test_changes import KNOWN, NEW, OWN, declared, knowing

TWIN = EncoderIdentity(OWN.name, OWN.version, b"\x11" * 32)


@pytest.mark.parametrize("version", [OWN.version, TWIN.version_with(8)])
def test_outdated_version_is_refused_with_or_without_its_fingerprint(version):
    versions = knowing(TWIN)
    versions.table.make_current(OWN.name, OWN.version)
    assert versions.resolver.resolve(OWN.name, version) == TWIN
    versions.table.make_current(OWN.name, "2")
    with pytest.raises(StaleVersion):
        versions.resolver.resolve(OWN.name, version)


def test_local_encoder_wins_over_another_with_the_same_name_and_version():
    assert knowing(TWIN, own=OWN).resolver.resolve(OWN.name, OWN.version) == OWN


def test_ambiguous_request_lists_its_candidates():
    with pytest.raises(AmbiguousEncoder, match="different weights") as raised:
        knowing(OWN, TWIN).resolver.resolve(OWN.name, OWN.version)
    assert set(raised.value.candidates) == {OWN, TWIN}


def test_name_whose_known_versions_are_all_outdated_is_not_the_default():
    versions = knowing(KNOWN, NEW)
    versions.table.make_current(KNOWN.name, "2")
    assert versions.resolver.resolve(None, None) == NEW


@pytest.mark.parametrize(
    ("name", "message"),
    [(None, "does not know of any"), ("typo", "does not know this encoder"), ("upgraded", "version 2 is current")],
)
def test_unknown_encoder_is_explained(name, message):
    versions = knowing()
    versions.table.make_current("upgraded", "2")
    with pytest.raises(UnknownEncoder, match=message):
        versions.resolver.resolve(name, None)


def test_full_table_does_not_evict_an_invalidation_for_an_older_one(monkeypatch):
    monkeypatch.setattr(version_table, "ENCODERS_MAX", 1)
    table = knowing().table
    assert [table.merge_current(name, VersionRecord(counter, "1", "")) for name, counter in [("a", 5), ("b", 4)]] == [
        True,
        False,
    ]
    assert list(table.current()) == ["a"]


def test_put_registers_nothing_until_the_entries_have_doubled(monkeypatch):
    registry = knowing(count_entries=lambda digest: 4).registry
    registry.register_put(encoder := declared("mine", "1"), 4)
    registrations = watch(monkeypatch, registry, "register")
    assert not registry.register_put(encoder, 4)
    assert not registrations.called


def test_full_table_keeps_the_dimensions_that_changed_most_recently(monkeypatch):
    monkeypatch.setattr(feature_dimensions, "DIMENSIONS_MAX", 2)
    dimensions = FeatureDimensions()
    for encoder, count in (b"a", 1), (b"b", 1), (b"a", 2), (b"c", 1):
        dimensions.record_dimension(encoder, 4, count)
    assert dimensions.persistent_records().keys() == {b"a", b"c"}


@pytest.mark.parametrize(("before", "after"), [(3, 4), (RETIREMENTS_MAX, RETIREMENTS_MAX)])
def test_retirements_are_counted_one_at_a_time_up_to_their_limit(before, after):
    dimensions = FeatureDimensions()
    for encoder in b"retired", b"overridden":
        dimensions.merge(encoder, DimensionRecord(before, feature_dimensions.RUN_WEIGHT, 8))
    dimensions.retire(b"retired")
    dimensions.record_running(b"overridden", 4)
    assert dimensions.get(b"retired").ends == dimensions.get(b"overridden").ends == after
