"""Which changes to the encoders are gossiped, saved or only noted locally, and how mistakes are explained."""

from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.common.files import SmallFileWriter
from edgecache.node.validity.versions import registry as registries
from edgecache.node.validity.versions.errors import AmbiguousEncoder, UnknownEncoder
from edgecache.node.validity.versions.refusals import REFUSALS_MAX, REMEMBER_S, RefusalLog
from edgecache.node.validity.versions.version_store import VersionStore
from edgecache.node.validity.versions.version_table import COUNTER_MAX, VersionRecord
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import EdgeCacheError, InvalidValue
from edgecache.protocol.keys import UNNAMED, EncoderIdentity, FeatureKey
from edgecache.protocol.links import link_encoder
from edgecache.protocol.messages import ENCODERS_MAX, HOLDS, RUNS_SECONDARY, DimensionRecord

from tests.factories import new_versions

declared = EncoderIdentity.declared
OWN, SECOND = EncoderIdentity("edgecache/tiny", "1", bytes(32)), EncoderIdentity("second", "1", bytes(32))
KNOWN, NEW, NAMELESS = declared("known", "1"), declared("new", "1"), declared(UNNAMED, "1")


def features(encoder, shape=(1, 4)):
    return payloads.encode(np.ones(shape, np.float32), FeatureKey(bytes(32), encoder))


def knowing(*encoders, own=None, **options):
    versions = new_versions(own, **options)
    for encoder in encoders:
        versions.registry.register(encoder)
    return versions


# Each row has a change, whom it concerns, and whether the members' reported usage is still valid afterward.
CHANGES = {
    "register a new encoder": (lambda r, t: r.register(NEW), "cluster", False),
    "register it again": (lambda r, t: r.register(KNOWN), "nobody", True),
    "run it again": (lambda r, t: r.set_local(OWN, (1, 4)), "node", False),
    "run it with another shape": (lambda r, t: r.set_local(OWN, (1, 8)), "cluster", False),
    "run a known one besides": (lambda r, t: r.set_secondary({KNOWN: (1, 4)}), "cluster", False),
    "hear of a secondary one": (lambda r, t: r.merge(KNOWN, is_secondary=True), "cluster", True),
    "hear of a dimension": (lambda r, t: r.merge(KNOWN, DimensionRecord(0, 1, 4)), "cluster", True),
    "hear nothing new": (lambda r, t: r.merge(KNOWN), "nobody", True),
    "store first features": (lambda r, t: r.register_payload(features(KNOWN)), "cluster", True),
    "store further features": (lambda r, t: r.register_payload(features(OWN)), "nobody", True),
    "store unnamed features": (lambda r, t: r.register_payload(features(NAMELESS)), "nobody", True),
    "put first features": (lambda r, t: r.register_put(KNOWN, 4), "cluster", True),
    "put unnamed features": (lambda r, t: r.register_put(NAMELESS, 4), "nobody", True),
    "put without a dimension": (lambda r, t: r.register_put(OWN, 0), "nobody", True),
    "unregister": (lambda r, t: r.unregister(KNOWN.digest), "cluster", True),
    "unregister a running one": (lambda r, t: r.unregister(OWN.digest), "nobody", True),
    "unregister an unknown one": (lambda r, t: r.unregister(NEW.digest), "nobody", True),
    "retire": (lambda r, t: r.retire(KNOWN), "cluster", True),
    "report other usage": (lambda r, t: r.set_usage([], []), "node", True),
    "report the same usage": (lambda r, t: r.set_usage([OWN.digest], []), "nobody", True),
    "clear the usage": (lambda r, t: r.clear_usage(), "node", False),
    "invalidate": (lambda r, t: t.make_current("known", "2"), "cluster", True),
    "announce a version": (lambda r, t: t.make_pending("known", "2"), "cluster", True),
    "promote it": (lambda r, t: t.promote("pending"), "cluster", True),
    "hear of an invalidation": (
        lambda r, t: t.merge_current("known", VersionRecord(COUNTER_MAX, "2")),
        "cluster",
        True,
    ),
    "hear of it again": (lambda r, t: t.merge_pending("pending", VersionRecord(1, "2")), "nobody", True),
}


@pytest.mark.parametrize("name", CHANGES)
def test_change_is_gossiped_or_only_clears_cached_resolutions(name):
    change, concerns, keeps_usage = CHANGES[name]
    versions = knowing(KNOWN, NAMELESS)
    registry, revision = versions.registry, versions.revision
    registry.set_local(OWN, (1, 4))
    versions.table.make_pending("pending", "2")
    registry.set_usage([OWN.digest], [])
    revision.change_listeners.append(listener := Mock())
    changes, generation = revision.changes, revision.generation
    change(registry, versions.table)
    assert (revision.changes > changes) == (concerns == "cluster")
    assert (revision.generation > generation) == listener.called == (concerns != "nobody")
    assert (registry.in_use is not None) == keeps_usage
    assert (KNOWN in registry.known()) == (name not in ("unregister", "retire"))


def test_put_adds_weight_whenever_the_entries_double_but_only_the_first_is_announced():
    count, weights, announced = 0, [], []
    registry = new_versions(count_entries=lambda digest: count).registry
    registry.put_listeners.append(listener := Mock())
    while count < 8:
        announced.append(registry.register_put(NEW, 4))
        weights.append(registry.dimension(NEW).weight)
        count += 1
    assert (weights, announced, listener.call_count) == ([1, 2, 2, 3, 3, 3, 3, 4], [True] + [False] * 7, 8)
    assert [registry.register_put(NAMELESS, dim) for dim in (4, 8)] == [True, False]
    registry.register(KNOWN)
    assert registry.register_put(KNOWN, 4), "the members know the encoder, but not its dimension"
    registry.unregister(NEW.digest)
    assert registry.register_put(NEW, 4)


def test_full_registry_evicts_retired_encoders_first_and_then_the_least_used(monkeypatch):
    monkeypatch.setattr(registries, "IDENTITIES_MAX", 3)
    heavy, light, retired, *others = (declared(f"encoder-{number}", "1") for number in range(7))
    registry = new_versions(count_entries=lambda digest: digest in [each.digest for each in others]).registry
    registry.merge(heavy, DimensionRecord(0, 9, 4), is_secondary=True)
    registry.merge(light, DimensionRecord(0, 1, 4))
    registry.register(retired)
    registry.retire(retired)
    for victim, other in zip((retired, light, heavy), others, strict=False):
        assert (registry.is_full, registry.get(victim.digest)) == (False, victim)
        assert registry.register(other)
        assert registry.get(victim.digest) is None
    assert (registry.is_full, registry.register(others[3]), registry.was_secondary(heavy)) == (True, False, False)
    registry.unregister(others[0].digest)
    assert not registry.is_full


@pytest.mark.parametrize(
    ("count", "sizes"), [(0, [0]), (ENCODERS_MAX, [ENCODERS_MAX]), (ENCODERS_MAX + 1, [ENCODERS_MAX, 1])]
)
def test_pages_hold_every_encoder_and_start_with_the_most_used_if_there_are_several(count, sizes):
    registry, encoders = new_versions().registry, [declared(f"encoder-{number:03}", "1") for number in range(count)]
    for encoder in encoders:
        registry.merge(encoder, DimensionRecord(0, 1 + (encoder is encoders[-1]), 4))
    assert list(map(len, registry.pages())) == sizes
    assert registry.pages()[0][:1] == (encoders[-1:] if len(sizes) > 1 else encoders[:1])


def test_local_encoder_accepts_the_shapes_of_its_images_and_texts(monkeypatch):
    monkeypatch.setattr(registries, "get_text_shape", lambda encoder, shape: (1, 2))
    (registry := new_versions().registry).set_local(OWN, (3, 4))
    verdicts = [registry.has_expected_shape(features(OWN, shape)) for shape in [(3, 4), (1, 2), (1, 4)]]
    assert verdicts == [True, True, False]
    assert registry.has_expected_shape(features(KNOWN))
    assert not registry.has_expected_shape(features(KNOWN), OWN)


def test_secondary_encoder_is_local_but_never_stands_in_for_a_default_one():
    node, other = knowing(own=OWN), knowing(OWN)
    node.registry.set_secondary({SECOND: (1, 4)})
    assert (node.registry.local, node.registry.was_secondary(SECOND)) == ([OWN, SECOND], True)
    assert node.registry.usage_flags(SECOND.digest) == RUNS_SECONDARY | HOLDS
    other.registry.merge(SECOND, is_secondary=True)
    with pytest.raises(AmbiguousEncoder, match="no node reports a default"):
        other.resolver.resolve(None, None)
    for defaults, expected in [([], OWN), ([SECOND.digest], SECOND)]:
        other.registry.set_usage([SECOND.digest], [], defaults)
        assert other.resolver.resolve(None, None) == expected
    other.registry.unregister(OWN.digest)
    other.registry.set_usage([SECOND.digest], [], [])
    with pytest.raises(UnknownEncoder, match="no node reports a default"):
        other.resolver.resolve(None, None)


@pytest.mark.parametrize(
    ("name", "suggested"),
    [("TINY", [OWN.name]), ("tin", []), ("knwon", ["known"]), ("knows", []), ("knowns", []), (UNNAMED, [])],
)
def test_similar_names_are_suggested_unless_the_name_is_in_use(name, suggested):
    versions = knowing(OWN, KNOWN, NAMELESS, link_encoder(OWN))
    versions.table.make_current("knows", "1")
    versions.table.make_pending("knowns", "1")
    assert versions.resolver.suggest_names(name) == suggested


def test_name_of_a_function_selects_the_results_of_its_current_versions():
    calls, image, later = (declared("function:f", version) for version in ("v+calls", "v+image", "w+calls"))
    versions = knowing(calls, image, later, declared("function:g", "v+image"))
    results = versions.resolver.function_results
    assert results("f", None, of_all_calls=True) == [calls, image, later]
    assert results("f", "v", of_all_calls=True) == [calls, image]
    assert [results("f", version, of_all_calls=False) for version in (None, "v", "w")] == [[image], [image], []]
    assert versions.resolver.resolve("function:f", None) == image
    assert list(map(versions.registry.public_name, (calls, link_encoder(OWN), None))) == ["function:f@v", None, None]
    versions.table.make_current("function:f", "w")
    assert results("f", None, of_all_calls=True) == [later]
    with pytest.raises(UnknownEncoder, match="version w is current"):
        versions.resolver.resolve("function:f", None)
    versions.registry.register(declared("f", "1"))
    assert [results(name, None, of_all_calls=True) for name in ("f", "function:f")] == [[], [later]]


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


def test_only_the_latest_refusals_are_remembered_and_only_for_a_while():
    log, names = RefusalLog(), [f"encoder-{number}" for number in range(REFUSALS_MAX + 1)]
    for name in names[:-1]:
        log.record(name, "1")
    log.advance(10.0)
    log.record(names[0], "2")
    log.record(names[-1], "1")
    assert list(log.versions()) == [*names[2:-1], names[0], names[-1]]
    log.advance(REMEMBER_S)
    assert log.versions() == {names[0]: "2", names[-1]: "1"}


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


@pytest.mark.parametrize(
    "change",
    [
        lambda versions: versions.table.make_current("known", "2"),
        lambda versions: versions.table.make_pending("known", "2"),
        lambda versions: versions.registry.register_put(KNOWN, 4),
    ],
    ids=["current", "pending", "dimension"],
)
async def test_changed_file_is_written_until_that_succeeds_and_then_no_more(tmp_path, monkeypatch, change):
    monkeypatch.setattr(SmallFileWriter, "replace", replace := AsyncMock(side_effect=[False, True]))
    store, versions = VersionStore(tmp_path / "versions.json"), new_versions()
    assert not store.needs_save(versions)
    change(versions)
    assert (await store.save(versions), store.needs_save(versions)) == (False, True)
    assert (await store.save(versions), store.needs_save(versions)) == (True, False)
    assert (await store.save(versions), replace.await_count) == (True, 2)
    assert not VersionStore(None).needs_save(versions)


def test_unnamed_put_of_an_outdated_version_is_refused():
    versions = new_versions()
    versions.table.make_current(UNNAMED, "2")
    assert versions.resolver.resolve(None, None, declare=True) == declared(UNNAMED, "2")
    with pytest.raises(EdgeCacheError, match="2 is current"):
        versions.resolver.resolve(None, "1", declare=True)


def test_repeated_news_of_a_secondary_encoder_is_not_gossiped_again():
    versions = new_versions()
    versions.registry.merge(SECOND, is_secondary=True)
    changes = versions.revision.changes
    versions.registry.merge(SECOND, is_secondary=True)
    assert versions.revision.changes == changes


def test_running_encoder_overrides_the_larger_dimension_that_another_node_claims_for_it():
    (registry := new_versions().registry).set_local(OWN, (1, 4))
    registry.merge(OWN, DimensionRecord(0, registry.dimension(OWN).weight, 8))
    assert registry.dimension(OWN).dim == 4


def test_current_version_resolves_although_this_node_runs_another():
    versions = knowing(own=OWN)
    versions.table.make_current(OWN.name, "2")
    assert versions.resolver.resolve(OWN.name, "2", declare=True) == declared(OWN.name, "2")


def test_usual_version_of_unnamed_features_is_tried_first_and_hints_prefer_the_requested_name():
    versions = knowing(earlier := declared(UNNAMED, "0"), NAMELESS, KNOWN)
    assert versions.resolver.unnamed_fallbacks(None) == [NAMELESS, earlier]
    assert versions.table.known_encoders_hint("known") == "; it knows known@1"
