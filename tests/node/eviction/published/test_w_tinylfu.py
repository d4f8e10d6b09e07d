"""The cost of an admission to W-TinyLFU."""

from edgecache.node.eviction.frequency_sketch import FrequencySketch
from edgecache.node.eviction.published.w_tinylfu import WTinyLFU
from edgecache.node.eviction.shadow import ShadowCache

from tests.spies import watch


def test_full_w_tinylfu_does_not_resize_its_sketch(monkeypatch):
    store = ShadowCache(policy := WTinyLFU(100), 100)
    for key in [*range(100), *range(70)]:
        store.access(key, 1)
    reservations = watch(monkeypatch, FrequencySketch, "reserve")
    policy.admit(100)
    assert not reservations.called
