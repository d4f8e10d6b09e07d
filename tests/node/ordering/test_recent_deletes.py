"""`RecentDeletes` keeps transfers in flight from restoring deleted features."""

from __future__ import annotations

from edgecache.node.ordering.recent_deletes import RECENT_DELETE_TTL_S, RECENT_DELETES_MAX, RecentDeletes
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

KEY = FeatureKey(b"i" * 32, EncoderIdentity.declared("mine", "1"))


def test_only_transfers_started_before_delete_are_rejected() -> None:
    for name in (KEY.packed, KEY.digest):
        tombstones = RecentDeletes()
        tombstones.add(name, now=10.0)
        assert tombstones.forbids(KEY, started=9.9)
        assert not tombstones.forbids(KEY, started=10.1)


def test_other_images_are_not_forbidden() -> None:
    tombstones = RecentDeletes()
    tombstones.add(b"j" * 32, now=10.0)
    assert not tombstones.forbids(KEY, started=0.0)


def test_tombstones_are_bounded_in_time_and_number() -> None:
    tombstones = RecentDeletes()
    tombstones.add(b"old", now=0.0)
    for number in range(RECENT_DELETES_MAX + 10):
        tombstones.add(number.to_bytes(4, "big"), now=RECENT_DELETE_TTL_S + 1)
    assert len(tombstones) == RECENT_DELETES_MAX
