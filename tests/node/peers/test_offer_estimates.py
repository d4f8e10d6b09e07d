"""An estimate adds this node's own images and its measured uploads to a worker's offer."""

import math
from dataclasses import replace

import pytest
from edgecache.node.peers import offer_table
from edgecache.node.peers.cost_model import BYTES_PER_S_DEFAULT, ROUND_TRIP_DEFAULT_S, CostModel
from edgecache.node.peers.offer_table import (
    NO_OFFER,
    OFFER_TTL_S,
    QUERIED_PEERS_MAX,
    ROUND_DEFAULT_S,
    UPLOAD_SAMPLE_BYTES_MIN,
    UPLOAD_SAMPLE_TTL_S,
    Load,
    Offer,
    OfferTable,
)

MODEL, MB = b"model", 10**6
OFFER = Offer(0.0, 1.0, MB, lanes=2, round_s=2.0)
RESPONSE_S = CostModel().fetch_s("a")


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


def test_fastest_upload_is_the_best_of_a_bounded_number_of_recent_ones(table, monkeypatch):
    monkeypatch.setattr(offer_table, "OFFERS_MAX", 2)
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
