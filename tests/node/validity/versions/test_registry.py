"""What the registry records, announces and evicts."""

from unittest.mock import Mock

import pytest
from edgecache.node.validity.versions import registry as registries
from edgecache.protocol.messages import ENCODERS_MAX, DimensionRecord

from tests.factories import new_versions
from tests.spies import watch

from .helpers import KNOWN, NAMELESS, NEW, OWN, SECOND, declared, features, knowing


def test_put_registers_nothing_until_the_entries_have_doubled(monkeypatch):
    registry = knowing(count_entries=lambda digest: 4).registry
    registry.register_put(encoder := declared("mine", "1"), 4)
    registrations = watch(monkeypatch, registry, "register")
    assert not registry.register_put(encoder, 4)
    assert not registrations.called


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
