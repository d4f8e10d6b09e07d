"""When converted features are served, and how their images wait to be encoded again."""

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.lookup.encoding import conversion_fallback
from edgecache.node.lookup.encoding.conversion_fallback import ConversionFallback, ReencodeQueue
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.validity.conversions import ConversionTable
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

from tests.factories import new_store
from tests.node.lookup.helpers import IMAGE, KEY, key_of
from tests.node.validity.helpers import NEW, OLD, make_conversion, old_features

A, B, C, D, E, F = (
    FeatureKey(name * 32, EncoderIdentity.declared("mine", "2")) for name in (b"a", b"b", b"c", b"d", b"e", b"f")
)


@pytest.mark.parametrize(("dim", "min_fidelity", "is_found"), [(2, 0.9, True), (2, 0.97, False), (3, 0.9, False)])
async def test_conversion_is_served_only_if_it_fits_and_keeps_enough_fidelity(dim, min_fidelity, is_found):
    old = old_features(dim).with_fidelity(0.99)
    conversion, store = make_conversion(OLD, 0.97), new_store(MemoryStore(1 << 20, LRU()))
    store.put(old)
    conversion.weight[:] = np.array([[0.3, 2.1], [3.3, 0.7]])  # The result must be quantized.
    fallback = ConversionFallback(ConversionTable([conversion]), store, "node")
    assert (await fallback.find(FeatureKey(old.key.digest, NEW), min_fidelity) is not None) == is_found


def test_oversized_image_does_not_empty_the_queue_for_reencoding(monkeypatch):
    monkeypatch.setattr(conversion_fallback, "BYTES_MAX", 10)
    queue = ReencodeQueue()
    queue.add(KEY, IMAGE)
    queue.add(key_of(b"large"), bytes(11))
    assert (KEY in queue, len(queue)) == (True, 1)


def test_the_latest_requested_image_is_encoded_first() -> None:
    renewals = ReencodeQueue()
    for key in (A, B, C, B):
        renewals.add(key, b"image " + key.digest[:1])
    assert [renewals.pop_newest() for _ in range(4)] == [
        (B, b"image b"), (C, b"image c"), (A, b"image a"), None
    ]  # fmt: skip
    renewals.check()


def test_pop_removes_the_image() -> None:
    renewals = ReencodeQueue()
    renewals.add(A, b"image a")
    assert A in renewals
    assert renewals.pop(A) == b"image a"
    assert renewals.pop(A) is None
    assert renewals.pop_newest() is None
    renewals.check()


def test_queue_drops_the_oldest_images_at_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conversion_fallback, "IMAGES_MAX", 3)
    monkeypatch.setattr(conversion_fallback, "BYTES_MAX", 20)
    renewals = ReencodeQueue()
    for key in (A, B, C, D):
        renewals.add(key, bytes(5))
    assert len(renewals) == 3
    assert A not in renewals
    renewals.add(E, bytes(11))
    assert [key in renewals for key in (B, C, D, E)] == [False, False, True, True]
    renewals.add(F, bytes(21))
    assert F not in renewals
    renewals.check()
