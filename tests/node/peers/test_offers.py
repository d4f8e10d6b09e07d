"""Tests for selecting the peer to which an encode is delegated."""

from __future__ import annotations

from edgecache.node.peers.cost import Costs
from edgecache.node.peers.offers import ASKED_MAX, CANNOT, KNOWN_S, LACKS_S, Offer, Offers
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

CLIP = EncoderIdentity.declared("clip", "1")
PHOTO = FeatureKey(b"p" * 32, EncoderIdentity.declared("tiny", "1"))
TINY = PHOTO.encoder.digest
IMAGE_BYTES = 100_000


def offers(**speeds: float | None) -> Offers:
    """Return a table with offers from these members for the tiny encoder, received at time 0."""
    made = Offers(Costs())
    for node, encode_s in speeds.items():
        made.offered(0.0, node, TINY, Offer(0.0, encode_s, 1 << 20))
    return made


def quickest(offers: Offers, *nodes: str, nbytes: int = IMAGE_BYTES, since: float = 0.0) -> str | None:
    choice = offers.quickest(nodes, PHOTO, nbytes, since)
    return None if choice is None else choice.node


def test_selects_earliest_expected_finish() -> None:
    known = offers(slow=0.4, quick=0.02)
    assert quickest(known, "slow", "quick") == "quick"
    known.offered(1.0, "quick", TINY, Offer(0.5, 0.02, 1 << 20))  # it has a queue now
    assert quickest(known, "slow", "quick") == "slow"


def test_in_flight_images_count_as_queued() -> None:
    known = offers(one=0.1, other=0.15)
    known.began("one")
    assert quickest(known, "one", "other") == "other"
    known.ended("one")
    assert quickest(known, "one", "other") == "one"


def test_estimate_includes_transfer_time() -> None:
    costs = Costs()
    for _ in range(8):
        costs.answered(0.0, "far", 0.5, 150_000)
    known = Offers(costs)
    known.offered(0.0, "far", TINY, Offer(0.0, 0.02, 1 << 20))
    known.offered(0.0, "near", TINY, Offer(0.0, 0.2, 1 << 20))
    assert quickest(known, "far", "near") == "near"


def test_a_member_of_unknown_speed_is_tried_first_with_one_image() -> None:
    known = offers(quick=0.02, new=None)
    assert quickest(known, "quick", "new") == "new"
    known.began("new")
    assert quickest(known, "quick", "new") == "quick"
    assert quickest(known, "new") == "new"  # there is no other


def test_full_peers_and_stale_offers_are_skipped() -> None:
    known = offers(one=0.1)
    assert quickest(known, "one", nbytes=(1 << 20) + 1) is None
    assert quickest(known, "one", since=0.1) is None
    assert known.quickest(["one"], FeatureKey(bytes(32), CLIP), IMAGE_BYTES, 0.0) is None


def test_peer_without_encoder_is_skipped_temporarily() -> None:
    known = offers(one=0.1)
    known.offered(0.0, "camera", TINY, CANNOT)
    assert known.to_ask(1.0, ["camera", "one", "new"], TINY) == ["new", "one"]
    assert known.to_ask(1.0, ["camera", "one"], TINY, quicker_than_s=0.1) == []
    assert known.to_ask(LACKS_S + 1, ["one", "camera"], TINY) == ["camera", "one"]
    assert known.to_ask(KNOWN_S + 1, ["one"], TINY, quicker_than_s=0.1) == ["one"]  # it may be quicker by now


def test_large_cluster_queries_fastest_peers() -> None:
    speeds = {f"n{number}": 1 - number / 100 for number in range(50)}
    assert offers(**speeds).to_ask(0.0, speeds, TINY) == [f"n{49 - place}" for place in range(ASKED_MAX)]


def test_all_nodes_pick_the_same_member_of_unknown_speed_for_an_image() -> None:
    members = [f"n{number}" for number in range(8)]
    known = offers(**dict.fromkeys(members))
    picked = {}
    for number in range(50):
        key = FeatureKey(bytes([number]) * 32, PHOTO.encoder)
        choices = {known.quickest(order, key, 1, 0.0).node for order in (members, members[::-1])}
        assert len(choices) == 1
        picked |= dict.fromkeys(choices)
        assert known.quickest(members, key, 1, 0.0, is_known=True) is None
    assert len(picked) > 4
