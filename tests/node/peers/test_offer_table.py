"""Tests for selecting the peer to which an encode is delegated."""

from __future__ import annotations

from edgecache.node.peers.cost_model import CostModel
from edgecache.node.peers.offer_table import (
    NO_OFFER,
    NO_OFFER_TTL_S,
    OFFER_TTL_S,
    OFFERS_MAX,
    QUERIED_PEERS_MAX,
    UPLOAD_SAMPLE_TTL_S,
    Load,
    Offer,
    OfferTable,
)
from edgecache.node.peers.worker_choice import choose_for_backlog, rank_workers
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

CLIP = EncoderIdentity.declared("clip", "1")
PHOTO = FeatureKey(b"p" * 32, EncoderIdentity.declared("tiny", "1"))
TINY = PHOTO.encoder.digest
IMAGE_BYTES = 100_000


def offers(**speeds: float | None) -> OfferTable:
    """Return a table with offers from these members for the tiny encoder, received at time 0."""
    table = OfferTable("me", CostModel())
    for node, encode_s in speeds.items():
        table.record_offer(0.0, node, TINY, Offer(0.0, encode_s, 1 << 20))
    return table


def rank(table, *nodes, now=0.0, digest=PHOTO.digest, is_bulk=False):
    latest = {node: table.latest(node, TINY, 0.0) for node in nodes}
    return rank_workers(table.estimate(now, Load(TINY, IMAGE_BYTES, is_bulk), latest), "me", digest)


def fastest(table, *nodes, **options):
    return rank(table, *nodes, **options)[0].node


def assign(table, node, *, upload_s=0.0, is_bulk=False):
    assignment = table.record_start(0.0, Load(TINY, IMAGE_BYTES, is_bulk), rank(table, node)[0])
    table.record_upload(upload_s, assignment)
    return assignment


def test_selects_earliest_expected_finish() -> None:
    table = offers(slow=0.4, quick=0.02)
    assert fastest(table, "slow", "quick") == "quick"
    table.record_offer(1.0, "quick", TINY, Offer(0.5, 0.02, 1 << 20))  # The peer now has a queue.
    assert fastest(table, "slow", "quick") == "slow"


def test_in_flight_images_count_as_queued() -> None:
    table = offers(one=0.1, other=0.15)
    assignment = assign(table, "one")
    assert fastest(table, "one", "other") == "other"
    table.record_finish(0.0, assignment)
    assert fastest(table, "one", "other") == "one"


def test_estimate_includes_transfer_time() -> None:
    costs = CostModel()
    for _ in range(8):
        costs.record_response(0.0, "far", 0.5, 150_000)
    table = OfferTable("me", costs)
    table.record_offer(0.0, "far", TINY, Offer(0.0, 0.02, 1 << 20))
    table.record_offer(0.0, "near", TINY, Offer(0.0, 0.2, 1 << 20))
    assert fastest(table, "far", "near") == "near"


def test_a_member_of_unknown_speed_is_tried_first_with_one_image() -> None:
    table = offers(quick=0.02, new=None)
    assert fastest(table, "quick", "new") == "new"
    assign(table, "new")
    assert fastest(table, "quick", "new") == "quick"
    assert fastest(table, "new") == "new"  # It is the only candidate.


def test_images_wait_only_once_the_lanes_are_full():
    table = offers(serial=0.15)
    table.record_offer(0.0, "wide", TINY, Offer(0.0, 0.1, 1 << 20, lanes=4))
    for _ in range(4):
        assert fastest(table, "serial", "wide") == "wide"
        assign(table, "wide")
    assert fastest(table, "serial", "wide") == "serial"


def test_slow_upload_counts_until_the_link_is_due_for_another_trial():
    table = offers(far=0.02, near=0.2)
    table.record_finish(1.0, assign(table, "far", upload_s=1.0))
    assert fastest(table, "far", "near", now=2.0) == "near"
    best = rank(table, "far", "near", now=2.0 + UPLOAD_SAMPLE_TTL_S)[0]
    assert (best.node, best.is_trial) == ("far", True)


def test_slow_worker_gets_bulk_images_only_while_the_backlog_is_long():
    table = offers(server=0.1, camera=1.05)
    for _ in range(2):
        assign(table, "server", is_bulk=True)
    workers = rank(table, "server", "camera", is_bulk=True)
    assert choose_for_backlog(workers, 8) is None
    assert choose_for_backlog(workers, 9).node == "camera"


def test_stale_offers_and_those_beyond_the_limit_are_dropped():
    table = offers(**{f"n{number}": 0.1 for number in range(OFFERS_MAX + 1)})
    assert table.latest("n1", TINY, 0.0) is not None
    assert (
        table.latest("n1", TINY, 0.1) is table.latest("n1", CLIP.digest, 0.0) is table.latest("n0", TINY, 0.0) is None
    )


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
        choices = {fastest(table, *order, digest=key.digest) for order in (members, members[::-1])}
        assert len(choices) == 1
        picked |= dict.fromkeys(choices)
    assert len(picked) > 4
