"""Tests for selecting the peer to which an encode is delegated."""

from __future__ import annotations

from edgecache.node.peers.cost_model import CostModel
from edgecache.node.peers.offer_table import NO_OFFER, NO_OFFER_TTL_S, OFFER_TTL_S, QUERIED_PEERS_MAX, Offer, OfferTable
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

CLIP = EncoderIdentity.declared("clip", "1")
PHOTO = FeatureKey(b"p" * 32, EncoderIdentity.declared("tiny", "1"))
TINY = PHOTO.encoder.digest
IMAGE_BYTES = 100_000


def offers(**speeds: float | None) -> OfferTable:
    """Return a table with offers from these members for the tiny encoder, received at time 0."""
    table = OfferTable(CostModel())
    for node, encode_s in speeds.items():
        table.record_offer(0.0, node, TINY, Offer(0.0, encode_s, 1 << 20))
    return table


def fastest(offers: OfferTable, *nodes: str, nbytes: int = IMAGE_BYTES, since: float = 0.0) -> str | None:
    choice = offers.select_fastest(nodes, PHOTO, nbytes, since)
    return None if choice is None else choice.node


def test_selects_earliest_expected_finish() -> None:
    table = offers(slow=0.4, quick=0.02)
    assert fastest(table, "slow", "quick") == "quick"
    table.record_offer(1.0, "quick", TINY, Offer(0.5, 0.02, 1 << 20))  # The peer now has a queue.
    assert fastest(table, "slow", "quick") == "slow"


def test_in_flight_images_count_as_queued() -> None:
    table = offers(one=0.1, other=0.15)
    table.record_start("one")
    assert fastest(table, "one", "other") == "other"
    table.record_finish("one")
    assert fastest(table, "one", "other") == "one"


def test_estimate_includes_transfer_time() -> None:
    costs = CostModel()
    for _ in range(8):
        costs.record_response(0.0, "far", 0.5, 150_000)
    table = OfferTable(costs)
    table.record_offer(0.0, "far", TINY, Offer(0.0, 0.02, 1 << 20))
    table.record_offer(0.0, "near", TINY, Offer(0.0, 0.2, 1 << 20))
    assert fastest(table, "far", "near") == "near"


def test_a_member_of_unknown_speed_is_tried_first_with_one_image() -> None:
    table = offers(quick=0.02, new=None)
    assert fastest(table, "quick", "new") == "new"
    table.record_start("new")
    assert fastest(table, "quick", "new") == "quick"
    assert fastest(table, "new") == "new"  # It is the only candidate.


def test_full_peers_and_stale_offers_are_skipped() -> None:
    table = offers(one=0.1)
    assert fastest(table, "one", nbytes=(1 << 20) + 1) is None
    assert fastest(table, "one", since=0.1) is None
    assert table.select_fastest(["one"], FeatureKey(bytes(32), CLIP), IMAGE_BYTES, 0.0) is None


def test_peer_without_encoder_is_skipped_temporarily() -> None:
    table = offers(one=0.1)
    table.record_offer(0.0, "camera", TINY, NO_OFFER)
    assert table.peers_to_query(1.0, ["camera", "one", "new"], TINY) == ["new", "one"]
    assert table.peers_to_query(1.0, ["camera", "one"], TINY, faster_than_s=0.1) == []
    assert table.peers_to_query(NO_OFFER_TTL_S + 1, ["one", "camera"], TINY) == ["camera", "one"]
    assert table.peers_to_query(OFFER_TTL_S + 1, ["one"], TINY, faster_than_s=0.1) == [
        "one"
    ]  # The peer may have become faster.


def test_large_cluster_queries_fastest_peers() -> None:
    speeds = {f"n{number}": 1 - number / 100 for number in range(50)}
    assert offers(**speeds).peers_to_query(0.0, speeds, TINY) == [
        f"n{49 - place}" for place in range(QUERIED_PEERS_MAX)
    ]


def test_all_nodes_pick_the_same_member_of_unknown_speed_for_an_image() -> None:
    members = [f"n{number}" for number in range(8)]
    table = offers(**dict.fromkeys(members))
    picked = {}
    for number in range(50):
        key = FeatureKey(bytes([number]) * 32, PHOTO.encoder)
        choices = {table.select_fastest(order, key, 1, 0.0).node for order in (members, members[::-1])}
        assert len(choices) == 1
        picked |= dict.fromkeys(choices)
        assert table.select_fastest(members, key, 1, 0.0, measured_only=True) is None
    assert len(picked) > 4
