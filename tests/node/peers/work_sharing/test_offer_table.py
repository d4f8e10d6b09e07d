"""Tests for selecting the peer to which an encode is delegated."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from edgecache.node.peers.cost_model import BYTES_PER_S_DEFAULT, ROUND_TRIP_DEFAULT_S, CostModel
from edgecache.node.peers.peers import NO_OFFER, UPLOAD_SAMPLE_BYTES_MIN, Offer
from edgecache.node.peers.work_sharing import offer_table
from edgecache.node.peers.work_sharing.offer_table import (
    NO_OFFER_TTL_S,
    OFFER_TTL_S,
    OFFERS_MAX,
    QUERIED_PEERS_MAX,
    ROUND_DEFAULT_S,
    UPLOAD_SAMPLE_TTL_S,
    Load,
    OfferTable,
)
from edgecache.node.peers.work_sharing.worker_choice import choose_for_backlog, rank_workers
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

CLIP = EncoderIdentity.declared("clip", "1")
PHOTO = FeatureKey(b"p" * 32, EncoderIdentity.declared("tiny", "1"))
TINY = PHOTO.encoder.digest
IMAGE_BYTES = 100_000
MODEL, MB = b"model", 10**6
OFFER = Offer(0.0, 1.0, MB, lanes=2, round_s=2.0)
RESPONSE_S = CostModel().fetch_s("a")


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


@pytest.fixture
def table():
    return OfferTable("me", CostModel())


def estimate(table, node="a", offer=OFFER, *, now=0.0, nbytes=0, is_bulk=False):
    return table.estimate(now, Load(MODEL, nbytes, is_bulk), {node: offer})[0]


def start(table, node="a", *, now=0.0, nbytes=0, is_bulk=False):
    return table.record_start(now, Load(MODEL, nbytes, is_bulk), estimate(table, node, nbytes=nbytes))


@pytest.mark.parametrize(
    ("singles", "bulk", "is_bulk", "expected"),
    [
        (0, 0, False, (0, 1.0, True)),
        (0, 0, True, (0, 2.0, True)),
        (1, 0, False, (1, 2.0, True)),
        (1, 3, False, (3, 4.0, True)),
        (1, 4, True, (5, 6.0, False)),
    ],
)
def test_single_image_overtakes_the_bulk_images_that_have_not_started(table, singles, bulk, is_bulk, expected):
    for number in range(singles + bulk):
        start(table, "me", is_bulk=number < bulk)
    local = estimate(table, "me", is_bulk=is_bulk)
    assert (local.ahead, local.finish_s, local.has_room) == expected


def test_other_devices_bulk_images_delay_only_bulk_images(table):
    offer = replace(OFFER, wait_s=1.0, bulk_wait_s=3.0)
    assert [estimate(table, offer=offer, is_bulk=is_bulk).ahead for is_bulk in (False, True)] == [1, 4]


def test_worker_of_unknown_speed_is_assumed_to_be_like_the_others(table):
    unknown = Offer(0.0, None, MB)
    alone = estimate(table, offer=unknown)
    assert (alone.finish_s, alone.is_timed, alone.is_trial) == (ROUND_DEFAULT_S + RESPONSE_S, False, True)
    estimates = table.estimate(0.0, Load(MODEL, 0), {"a": unknown, "b": OFFER, "c": Offer(0.0, 5.0, MB)})
    assert [(each.round_s, each.is_trial) for each in estimates] == [(3.5, True), (2.0, False), (5.0, False)]


def test_uploads_to_one_worker_share_its_link_and_overlap_with_its_queue(table):
    first, second = start(table, now=10.0, nbytes=MB), start(table, now=10.0, nbytes=MB)
    assert not estimate(table).has_room
    table.record_upload(16.0 + ROUND_TRIP_DEFAULT_S, second)
    table.record_upload(99.0, second)
    third = estimate(table, now=20.0, nbytes=MB)
    assert (third.upload_s, third.finish_s) == pytest.approx((6.0, 8.0 + RESPONSE_S))
    table.record_upload(10.0, first)
    assert (estimate(table, nbytes=MB).upload_s, estimate(table).has_room) == (0.0, True)


@pytest.mark.parametrize(
    ("node", "nbytes", "uploaded_at"),
    [("me", MB, 5.0), ("a", UPLOAD_SAMPLE_BYTES_MIN - 1, 5.0), ("a", UPLOAD_SAMPLE_BYTES_MIN, None)],
)
def test_only_large_images_for_members_measure_the_link(table, node, nbytes, uploaded_at):
    assert start(table, node, now=5.0, nbytes=nbytes).uploaded_at == uploaded_at


@pytest.mark.parametrize(("elapsed_s", "expected_s"), [(0.001, math.inf), (3.0, 3.0 - ROUND_TRIP_DEFAULT_S)])
def test_abandoned_upload_counts_only_if_it_was_overdue(table, elapsed_s, expected_s):
    table.record_finish(10.0 + elapsed_s, start(table, now=10.0, nbytes=MB))
    assert table.fastest_upload_s(MB, since=0.0) == pytest.approx(expected_s)
    assert table._assignments == {}


@pytest.mark.parametrize(("upload_s", "is_trial"), [(1.0, False), (3.0, True)])
def test_old_measurement_expires_and_makes_a_trial_only_if_the_link_was_the_bottleneck(table, upload_s, is_trial):
    table.record_upload(100.0, start(table, now=100.0 - upload_s, nbytes=MB))
    assert estimate(table, now=99.0 + UPLOAD_SAMPLE_TTL_S, nbytes=MB).upload_s == pytest.approx(upload_s, abs=0.01)
    later = estimate(table, now=100.0 + UPLOAD_SAMPLE_TTL_S, nbytes=MB)
    assert (later.upload_s, later.is_trial) == (pytest.approx(MB / BYTES_PER_S_DEFAULT), is_trial)


def test_fastest_upload_is_the_best_of_a_bounded_number_of_recent_ones(request, monkeypatch):
    monkeypatch.setattr(offer_table, "OFFERS_MAX", 2)
    table = request.getfixturevalue("table")
    for node, now in [("a", 1.0), ("b", 2.0), ("a", 3.0), ("c", 4.0)]:
        table.record_upload(now, start(table, node, nbytes=MB))
    fastest_s = [table.fastest_upload_s(MB, since) for since in (0.0, 3.0, 4.0)]
    assert fastest_s == pytest.approx([3.0, 4.0, math.inf], abs=0.01)


def test_worker_is_avoided_until_its_time_even_if_it_makes_new_offers(table):
    table.avoid("a", MODEL, 5.0)
    assert not table.is_avoided(0.0, "a", MODEL)
    table.record_offer(0.0, "a", MODEL, OFFER)
    assert not table.is_avoided(0.0, "a", MODEL)
    table.avoid("a", MODEL, 5.0)
    table.record_offer(1.0, "a", MODEL, OFFER)
    assert [table.is_avoided(now, "a", MODEL) for now in (4.9, 5.0)] == [True, False]


def test_members_that_have_gone_unasked_longest_are_asked_first(table):
    members = [f"n{number:02}" for number in range(QUERIED_PEERS_MAX + 2)]
    for age_s, node in enumerate(members[:-1]):
        table.record_offer(-age_s, node, MODEL, NO_OFFER)
    assert table.peers_to_query(100.0, members, MODEL) == members[:1:-1]


def test_slow_member_is_skipped_while_its_speed_is_known_but_an_untimed_one_never(table):
    table.record_offer(1000.0, "slow", MODEL, OFFER)
    table.record_offer(1000.0, "untimed", MODEL, Offer(0.0, None, MB))
    assert table.peers_to_query(1000.0 + OFFER_TTL_S, ["slow", "untimed"], MODEL, 0.5) == ["untimed"]
