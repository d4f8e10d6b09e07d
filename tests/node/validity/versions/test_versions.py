"""The encoder registry, name resolution and version invalidation."""

from __future__ import annotations

from collections import Counter
from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.node.validity.versions.errors import (
    LISTED_NAMES_MAX,
    AmbiguousEncoder,
    DimensionMismatch,
    StaleVersion,
    UnknownEncoder,
)
from edgecache.node.validity.versions.registry import IDENTITIES_MAX
from edgecache.node.validity.versions.version_table import COUNTER_MAX, VersionRecord
from edgecache.node.validity.versions.versions import Versions
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import EdgeCacheError, InvalidValue
from edgecache.protocol.keys import UNNAMED, EncoderIdentity, FeatureKey
from edgecache.protocol.messages import ENCODERS_MAX, HOLDS, RUNS, DimensionRecord
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.factories import new_versions
from tests.seeds import examples

from .helpers import KNOWN, NAMELESS, NEW, OWN, features, knowing

TINY = EncoderIdentity("edgecache/tiny", "1", bytes(32))
ENCODER = EncoderIdentity.declared("mine", "1")


def test_missing_name_resolves_to_local_encoder() -> None:
    assert new_versions(TINY).resolver.resolve(None, None) == TINY
    assert new_versions(TINY).resolver.resolve(None, "1") == TINY


def test_other_version_of_local_encoder_is_stale() -> None:
    with pytest.raises(StaleVersion, match="requested version 2, but 1 is current"):
        new_versions(TINY).resolver.resolve(None, "2")


def test_only_known_encoder_is_default_without_local_one() -> None:
    versions = new_versions()
    with pytest.raises(UnknownEncoder):
        versions.resolver.resolve(None, None)
    versions.registry.register(ENCODER)
    assert versions.resolver.resolve(None, None) == ENCODER
    versions.registry.register(EncoderIdentity.declared("yours", "1"))
    with pytest.raises(UnknownEncoder, match="mine, yours"):
        versions.resolver.resolve(None, None)


def test_users_encoders_do_not_change_the_default_if_a_node_runs_one() -> None:
    versions = versions_with(ENCODER, EncoderIdentity.declared("yours", "1"), TINY)
    assert versions.resolver.resolve(None, None) == TINY
    versions.registry.set_usage(running=[], stored=[ENCODER.digest])  # Its node is unreachable.
    assert versions.resolver.resolve(None, None) == TINY


def test_running_encoder_is_default_among_several_names() -> None:
    versions = versions_with(ENCODER, TINY, TUNED)
    with pytest.raises(AmbiguousEncoder, match="edgecache/tiny, vit"):
        versions.resolver.resolve(None, None)
    versions.registry.set_usage(running=[TUNED.digest], stored=[ENCODER.digest, TINY.digest])
    assert versions.resolver.resolve(None, None) == TUNED
    versions.registry.set_usage(running=[], stored=[ENCODER.digest, TINY.digest])
    with pytest.raises(UnknownEncoder):
        versions.resolver.resolve(None, None)


def test_a_declared_encoder_is_the_same_on_every_node() -> None:
    assert (
        new_versions().resolver.resolve("mine", "1", declare=True)
        == new_versions(TINY).resolver.resolve("mine", "1", declare=True)
        == ENCODER
    )


def test_an_undeclared_encoder_is_unknown() -> None:
    with pytest.raises(UnknownEncoder, match="mine@1"):
        new_versions(TINY).resolver.resolve("mine", "1")


def test_missing_version_resolves_to_only_known_one() -> None:
    versions = new_versions(TINY)
    versions.registry.register(ENCODER)
    assert versions.resolver.resolve("mine", None) == ENCODER
    versions.registry.register(EncoderIdentity.declared("mine", "2"))
    with pytest.raises(InvalidValue, match="1, 2"):
        versions.resolver.resolve("mine", None)


# -- encoders with the same name and version ---------------------------------------------------------------------

TUNED, RETUNED = EncoderIdentity("vit", "local", b"a" * 32), EncoderIdentity("vit", "local", b"b" * 32)


def versions_with(*identities: EncoderIdentity, own: EncoderIdentity | None = None) -> Versions:
    versions = new_versions(own)
    for identity in identities:
        versions.registry.register(identity)
    return versions


def test_fingerprints_distinguish_encoders_of_one_name_and_version() -> None:
    versions = versions_with(TUNED, RETUNED)
    for version in ("local", None):
        with pytest.raises(
            AmbiguousEncoder, match=r"2 encoders.* add version=local~61616161 or version=local~62626262"
        ):
            versions.resolver.resolve("vit", version)
    assert versions.resolver.resolve("vit", "local~61616161") == TUNED
    assert versions.resolver.resolve("vit", "local~6262626262") == RETUNED
    assert [versions.registry.display_name(known) for known in versions.registry.known()] == [
        "vit@local~61616161",
        "vit@local~62626262",
    ]


def test_a_running_encoder_is_preferred_and_others_need_their_fingerprint() -> None:
    versions = versions_with(TUNED, RETUNED)
    versions.registry.set_usage(running=[RETUNED.digest], stored=[TUNED.digest, RETUNED.digest])
    assert (
        versions.resolver.resolve("vit", "local")
        == versions.resolver.resolve("vit", None)
        == versions.resolver.resolve(None, None)
        == RETUNED
    )
    assert versions.resolver.resolve("vit", "local~61616161") == TUNED
    versions.registry.clear_usage()
    with pytest.raises(AmbiguousEncoder):
        versions.resolver.resolve("vit", "local")


def test_encoder_with_stored_features_is_preferred_if_none_runs() -> None:
    versions = versions_with(TUNED, RETUNED)
    versions.registry.set_usage(running=[], stored=[TUNED.digest])
    assert versions.resolver.resolve("vit", None) == TUNED


def test_local_encoder_is_preferred_among_same_name() -> None:
    versions = versions_with(RETUNED, own=TUNED)
    assert versions.resolver.resolve("vit", "local") == versions.resolver.resolve("vit", None) == TUNED
    assert versions.resolver.resolve("vit", "local~62626262") == RETUNED


def test_a_declared_version_may_look_like_a_fingerprint() -> None:
    versions = versions_with(ENCODER)
    lookalike = versions.resolver.resolve("mine", "1~deadbeef", declare=True)
    assert lookalike == EncoderIdentity.declared("mine", "1~deadbeef")
    versions.registry.register(lookalike)
    assert versions.resolver.resolve("mine", "1~deadbeef") == lookalike
    assert versions.resolver.resolve("mine", "1") == ENCODER


def test_a_version_with_an_unknown_fingerprint_cannot_become_current() -> None:
    with pytest.raises(UnknownEncoder, match="mine@1"):
        versions_with(ENCODER).table.make_current("mine", "1~deadbeef")


_VERSIONS = ["1", "2", "local", "1~11111111", "local~22222222"]
_FINGERPRINTS = [b"\x11" * 32, b"\x11" * 31 + b"\x12", b"\x22" * 32, ENCODER.fingerprint]
_identities = st.builds(
    EncoderIdentity, st.sampled_from(["a", "b", UNNAMED]), st.sampled_from(_VERSIONS), st.sampled_from(_FINGERPRINTS)
)


@given(
    known=st.lists(_identities, max_size=12),
    own=st.none() | _identities.filter(lambda own: own.name != UNNAMED),
    in_use=st.none() | st.tuples(*[st.sets(st.integers(0, 11))] * 2),
    current=st.none() | st.tuples(st.sampled_from(["a", "b"]), st.sampled_from(_VERSIONS)),
    name=st.none() | st.sampled_from(["a", "b", "c", UNNAMED]),
    version=st.none() | st.sampled_from([*_VERSIONS, "1~1111111111", "2~22222222"]),
    declare=st.booleans(),
)
@settings(derandomize=True, max_examples=examples(300))
def test_a_request_resolves_to_one_encoder_or_an_error_with_the_choices(
    known: list[EncoderIdentity],
    own: EncoderIdentity | None,
    in_use: tuple[set[int], set[int]] | None,
    current: tuple[str, str] | None,
    name: str | None,
    version: str | None,
    declare: bool,
) -> None:
    versions = versions_with(*known, own=own)
    if current is not None:
        versions.table.merge_current(current[0], VersionRecord(1, current[1]))
    if in_use is not None:
        versions.registry.set_usage(
            *([identity.digest for index, identity in enumerate(known) if index in used] for used in in_use)
        )
    alive = [identity for identity in versions.registry.known() if versions.table.is_current(identity)]
    for identity in alive:
        assert versions.resolver.resolve(identity.name, versions.registry.version_of(identity)) == identity, (
            "the displayed version must resolve to this encoder"
        )
    match resolve_or_error(versions, name, version, declare):
        case EncoderIdentity() as resolved:
            assert name in (None, resolved.name)
            assert version in (None, resolved.version) or resolved.is_spelled(version)
            assert versions.table.is_current(resolved)
            assert declare or resolved in alive
            assert name is not None or (resolved.name == UNNAMED) is declare
        case AmbiguousEncoder() as error:
            assert len(set(error.candidates)) == len(error.candidates) > 1
            assert name is None or {identity.name for identity in error.candidates} == {name}
            names = sorted({identity.name for identity in error.candidates})
            choices = (
                names if len(names) > 1 else [versions.registry.version_of(identity) for identity in error.candidates]
            )
            assert all(identity in str(error) for identity in choices[:LISTED_NAMES_MAX])
        case StaleVersion() as error:
            current_versions = {record.version for record in versions.table.current().values()} | (
                {own.version} if own is not None else set()
            )
            assert any(f"but {identity} is current. " in str(error) for identity in current_versions)
        case UnknownEncoder() as error:
            assert not declare
            assert all(
                versions.registry.display_name(identity) in str(error) for identity in alive if identity.name == name
            )
        case InvalidValue():
            assert (name, declare) == (None, True)
            assert own is not None or not all(identity.is_declared for identity in known)
        case other:
            raise AssertionError(other)


def resolve_or_error(
    versions: Versions, name: str | None, version: str | None, declare: bool
) -> EncoderIdentity | EdgeCacheError:
    try:
        return versions.resolver.resolve(name, version, declare=declare)
    except EdgeCacheError as error:
        return error


# -- unnamed features ---------------------------------------------------------------------------------------------


def test_features_put_without_a_name_belong_to_no_encoder() -> None:
    for versions in (new_versions(), versions_with(ENCODER)):
        assert versions.resolver.resolve(None, None, declare=True) == EncoderIdentity.declared(UNNAMED, "1")
        assert versions.resolver.resolve(None, "7", declare=True) == EncoderIdentity.declared(UNNAMED, "7")


def test_unnamed_features_do_not_count_as_a_known_encoder() -> None:
    unnamed = EncoderIdentity.declared(UNNAMED, "1")
    with pytest.raises(UnknownEncoder):
        versions_with(unnamed).resolver.resolve(None, None)
    assert versions_with(unnamed, ENCODER).resolver.resolve(None, None) == ENCODER
    assert versions_with(unnamed, ENCODER).resolver.unnamed_fallbacks(None) == [unnamed]


def test_a_name_alone_is_enough_to_put_features() -> None:
    assert new_versions().resolver.resolve("mine", None, declare=True) == ENCODER
    second = EncoderIdentity.declared("mine", "2")
    assert versions_with(second).resolver.resolve("mine", None, declare=True) == second
    with pytest.raises(AmbiguousEncoder, match="1, 2"):
        versions_with(ENCODER, second).resolver.resolve("mine", None, declare=True)


# -- dimensions and retirement ------------------------------------------------------------------------------------


def test_dimension_is_fixed_until_encoder_is_retired() -> None:
    versions = new_versions()
    assert versions.registry.register_put(ENCODER, 512)
    assert not versions.registry.register_put(ENCODER, 512)
    with pytest.raises(DimensionMismatch, match=r"mine@1.* dimension 512, .* 768: .* another version"):
        versions.registry.register_put(ENCODER, 768)
    assert versions.registry.register_put(EncoderIdentity.declared("mine", "2"), 768)
    versions.registry.retire(ENCODER)
    assert ENCODER not in versions.registry.known()
    assert versions.registry.register_put(ENCODER, 768)
    assert ENCODER in versions.registry.known()


def test_unnamed_features_may_have_any_dimension() -> None:
    versions, unnamed = new_versions(), EncoderIdentity.declared(UNNAMED, "1")
    versions.registry.register_put(unnamed, 512)
    versions.registry.register_put(unnamed, 768)


def test_dimension_of_running_encoder_applies_on_every_node() -> None:
    runs, other = new_versions(), new_versions()
    runs.registry.set_local(TINY, (64, 192))
    other.registry.register_put(TINY, 7)  # The node does not know the dimension yet.
    runs.registry.merge(TINY, other.registry.dimension(TINY))
    other.registry.merge(TINY, runs.registry.dimension(TINY))
    assert runs.registry.dimension(TINY) == other.registry.dimension(TINY)
    with pytest.raises(DimensionMismatch, match="192"):
        other.registry.register_put(TINY, 7)


def test_retired_encoder_is_revived_by_node_with_its_features() -> None:
    stored_counts: Counter[bytes] = Counter()
    retired, other, holder = (
        new_versions(),
        new_versions(),
        new_versions(count_entries=lambda encoder: stored_counts[encoder]),
    )
    for versions in (retired, other, holder):
        versions.registry.register_put(ENCODER, 512)
    retired.registry.retire(ENCODER)
    stored_counts[ENCODER.digest] = 1
    for versions in (other, holder):
        versions.registry.merge(ENCODER, retired.registry.dimension(ENCODER))
        versions.registry.merge(ENCODER)  # This peer reports no dimension.
    assert (other.registry.known(), holder.registry.known()) == ([], [ENCODER])
    for versions in (retired, other):  # The other nodes learn of the revival.
        versions.registry.merge(ENCODER, holder.registry.dimension(ENCODER))
        assert versions.registry.known() == [ENCODER]
        assert versions.registry.dimension(ENCODER).dim == 512


def test_first_peer_payload_sets_unknown_dimension() -> None:
    versions = new_versions()
    for dim in (4, 8):
        versions.registry.register_payload(
            payloads.encode(np.ones((1, dim), np.float32), FeatureKey(bytes(32), ENCODER))
        )
    assert versions.registry.dimension(ENCODER) == DimensionRecord(0, 1, 4)


def test_usage_flags_report_running_and_stored_encoders() -> None:
    versions = new_versions(TINY, count_entries=lambda encoder: 3 if encoder in (TINY.digest, ENCODER.digest) else 0)
    assert [versions.registry.usage_flags(digest) for digest in (TINY.digest, ENCODER.digest, bytes(32))] == [
        RUNS | HOLDS,
        HOLDS,
        0,
    ]


# -- versions -----------------------------------------------------------------------------------------------------


def test_known_older_version_still_resolves() -> None:
    old = EncoderIdentity(TINY.name, "0", b"o" * 32)
    assert versions_with(old, own=TINY).resolver.resolve(TINY.name, "0") == old
    assert versions_with(old, own=TINY).resolver.resolve(TINY.name, None) == TINY
    with pytest.raises(StaleVersion):
        versions_with(old, own=TINY).resolver.resolve(TINY.name, "0", declare=True)


def test_an_invalidation_outdates_other_versions() -> None:
    versions = new_versions(TINY)
    versions.registry.register(ENCODER)
    versions.table.make_current("mine", "2")
    assert not versions.table.is_current(ENCODER)
    with pytest.raises(StaleVersion):
        versions.resolver.resolve("mine", "1")
    assert versions.resolver.resolve("mine", "2", declare=True) == EncoderIdentity.declared("mine", "2")
    with pytest.raises(UnknownEncoder, match="mine: version 2 is current, and this node knows no encoder"):
        versions.resolver.resolve("mine", None)


def test_nodes_agree_on_the_last_invalidation_in_any_order() -> None:
    first, second = VersionRecord(1, "2"), VersionRecord(2, "1")
    local, remote = new_versions(), new_versions()
    assert local.table.merge_current("mine", first)
    assert local.table.merge_current("mine", second)
    assert remote.table.merge_current("mine", second)
    assert not remote.table.merge_current("mine", first)  # An old record is replayed.
    assert local.table.current() == remote.table.current() == {"mine": second}


def test_new_invalidation_has_highest_counter() -> None:
    versions = new_versions()
    versions.table.merge_current("other", VersionRecord(41, "7"))
    versions.table.make_current("mine", "2")
    assert versions.table.current()["mine"] == VersionRecord(42, "2")


def test_pending_version_has_no_effect_until_promoted() -> None:
    first, second = new_versions(TINY), new_versions()
    first.table.make_pending(TINY.name, "11", "a user")
    ((name, pending),) = first.table.pending().items()
    assert (name, pending, pending.by) == (TINY.name, VersionRecord(1, "11"), "a user")
    assert first.resolver.resolve(None, None) == TINY
    assert first.table.is_current(TINY)
    assert second.table.merge_pending(name, pending)
    assert not second.table.merge_pending(name, pending)
    second.table.promote(name)
    assert first.table.merge_current(name, second.table.current()[name])
    assert first.table.pending() == second.table.pending() == {}
    assert not first.table.is_current(TINY)
    assert not second.table.merge_pending(name, pending)  # An old record is replayed.


def test_unknown_fingerprint_cannot_become_pending() -> None:
    with pytest.raises(UnknownEncoder, match="does not know this encoder"):
        new_versions(TINY).table.make_pending(TINY.name, f"{TINY.version}~ffffffff")


def test_later_invalidation_cancels_pending_version() -> None:
    first, second = new_versions(TINY), new_versions()
    first.table.make_pending(TINY.name, "11")
    second.table.merge_pending(TINY.name, first.table.pending()[TINY.name])
    first.table.make_current(TINY.name, TINY.version)
    assert second.table.merge_current(TINY.name, first.table.current()[TINY.name])
    assert first.table.pending() == second.table.pending() == {}
    assert first.table.is_current(TINY)


def test_node_encoders_exclude_declared_ones() -> None:
    versions = versions_with(ENCODER, own=TINY)
    assert (versions.registry.node_encoders("mine"), versions.registry.node_encoders(TINY.name)) == ([], [TINY])
    assert versions.registry.node_encoders(TINY.name, "11") == []


@pytest.mark.parametrize("counter", [0, -1, 2**63])
def test_out_of_range_counter_is_rejected(counter: int) -> None:
    with pytest.raises(InvalidValue, match="counter"):
        new_versions().table.merge_current("mine", VersionRecord(counter, "2"))


def test_known_encoders_are_bounded_and_include_the_nodes_own() -> None:
    versions = new_versions(TINY)
    for number in range(3 * IDENTITIES_MAX):
        versions.registry.register(EncoderIdentity.declared("mine", str(number)))
    assert len(versions.registry.known()) == IDENTITIES_MAX
    assert TINY in versions.registry.known()


def test_current_and_pending_versions_are_bounded() -> None:
    versions = new_versions()
    for number in range(ENCODERS_MAX):
        versions.table.make_current(f"n{number}", "1")
        versions.table.make_pending(f"n{number}", "2")
    # `make_current` cancels the pending version.
    for add_version in (versions.table.make_pending, versions.table.make_current):
        with pytest.raises(InvalidValue, match=f"^n64: {ENCODERS_MAX} other encoders have a"):
            add_version("n64", "1")
        add_version("n3", "3")  # This name already has a version.
    assert len(versions.table.current()) == ENCODERS_MAX


def test_nodes_that_reach_the_limit_at_the_same_moment_agree() -> None:
    first, second = new_versions(), new_versions()
    for number in range(ENCODERS_MAX - 1):
        first.table.make_current(f"n{number}", "1")
        first.table.make_pending(f"m{number}", "1")
    for name, current in first.table.current().items():
        second.table.merge_current(name, current)
    for name, pending in first.table.pending().items():
        second.table.merge_pending(name, pending)
    first.table.make_current("here", "1")
    second.table.make_current("there", "1")
    first.table.make_pending("here", "2")
    second.table.make_pending("there", "2")
    for versions, remote_state in (
        (first, (second.table.current(), second.table.pending())),
        (second, (first.table.current(), first.table.pending())),
    ):
        for name, current in remote_state[0].items():
            versions.table.merge_current(name, current)
        for name, pending in remote_state[1].items():
            versions.table.merge_pending(name, pending)
    assert first.table.current() == second.table.current()
    assert first.table.pending() == second.table.pending()
    assert len(first.table.current()) == len(first.table.pending()) == ENCODERS_MAX
    assert {"here", "there"} <= first.table.current().keys() & first.table.pending().keys()


def test_encoders_with_entries_are_never_evicted_and_a_further_put_is_refused() -> None:
    stored = set()
    registry = new_versions(count_entries=lambda digest: int(digest in stored)).registry
    *held, extra = (EncoderIdentity.declared(f"n{number}", "1") for number in range(IDENTITIES_MAX + 1))
    for identity in held:
        registry.register_put(identity, 8)
        stored.add(identity.digest)
    registry.merge(extra)
    with pytest.raises(InvalidValue, match=f"^n256@1: {IDENTITIES_MAX} other encoders have features"):
        registry.register_put(extra, 8)
    assert set(registry.known()) == set(held)
    stored.remove(held[100].digest)
    registry.register_put(extra, 8)
    assert set(registry.known()) == {*held, extra} - {held[100]}
    assert max(map(len, registry.pages())) == ENCODERS_MAX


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
