"""How names and versions resolve to encoders, and how mistakes are explained."""

import pytest
from edgecache.node.validity.versions.errors import AmbiguousEncoder, StaleVersion, UnknownEncoder
from edgecache.node.validity.versions.resolver import CHOICES_MAX
from edgecache.protocol.errors import EdgeCacheError
from edgecache.protocol.keys import UNNAMED, EncoderIdentity
from edgecache.protocol.links import link_encoder
from edgecache.protocol.messages import HOLDS, RUNS_SECONDARY

from tests.factories import new_versions

from .helpers import KNOWN, NAMELESS, NEW, OWN, SECOND, declared, knowing, weights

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


def test_unnamed_put_of_an_outdated_version_is_refused():
    versions = new_versions()
    versions.table.make_current(UNNAMED, "2")
    assert versions.resolver.resolve(None, None, declare=True) == declared(UNNAMED, "2")
    with pytest.raises(EdgeCacheError, match="2 is current"):
        versions.resolver.resolve(None, "1", declare=True)


def test_current_version_resolves_although_this_node_runs_another():
    versions = knowing(own=OWN)
    versions.table.make_current(OWN.name, "2")
    assert versions.resolver.resolve(OWN.name, "2", declare=True) == declared(OWN.name, "2")


def test_usual_version_of_unnamed_features_is_tried_first_and_hints_prefer_the_requested_name():
    versions = knowing(earlier := declared(UNNAMED, "0"), NAMELESS, KNOWN)
    assert versions.resolver.unnamed_fallbacks(None) == [NAMELESS, earlier]
    assert versions.table.known_encoders_hint("known") == "; it knows known@1"


@pytest.mark.parametrize("version", [None, "local"])
@pytest.mark.parametrize(("old", "new"), [(weights(1), weights(2)), (weights(2), weights(1))])
def test_reads_keep_their_choice_until_it_is_known_to_have_stopped(old, new, version):
    versions = knowing(old)
    assert versions.resolver.resolve_for_read(None, None) == old
    versions.registry.register(new)
    steps = ([old, new], True, old), ([new], False, old), ([new], True, new), ([old, new], True, new)
    for running, is_complete, expected in steps:
        versions.registry.set_usage([each.digest for each in running], [], is_complete=is_complete)
        assert versions.resolver.resolve_for_read("shelf", version) == expected
    with pytest.raises(AmbiguousEncoder):
        versions.resolver.resolve("shelf", version)


def test_nodes_that_have_forgotten_their_choices_pick_alike():
    picks = set()
    for first, second in (weights(1), weights(2)), (weights(2), weights(1)):
        encoders = [first, *(weights(1, f"other-{number}") for number in range(CHOICES_MAX))]
        versions = knowing(*encoders)
        for encoder in encoders:
            versions.resolver.resolve_for_read(encoder.name, None)
        versions.registry.register(second)
        versions.registry.set_usage([first.digest, second.digest], [])
        picks.add(versions.resolver.resolve_for_read("shelf", None))
    assert len(picks) == 1


def test_reads_never_pick_between_names():
    versions = knowing(weights(1), weights(1, "other"))
    versions.registry.set_usage([each.digest for each in versions.registry.known()], [])
    with pytest.raises(AmbiguousEncoder):
        versions.resolver.resolve_for_read(None, None)
