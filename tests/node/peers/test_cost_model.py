"""Tests for the cost model that chooses between fetching and encoding."""

from __future__ import annotations

import math

import pytest
from edgecache.node.peers.cost_model import (
    FETCH_ENCODERS_MAX,
    FETCH_SAMPLES_MIN,
    FETCH_SAMPLES_TTL_S,
    FETCH_WAIT_FRACTION,
    HEDGE_DEFAULT_S,
    HEDGE_MAX_S,
    HEDGE_MIN_S,
    PEER_WAIT_DEFAULT_S,
    PEER_WAIT_MAX_S,
    PEERS_MAX,
    REPLICATION_WAIT_FRACTION,
    CostModel,
    EnergyPrices,
    SampleWindow,
)
from hypothesis import given
from hypothesis import strategies as st

PAYLOAD = 150_000
KEY = bytes(64)


def costs(encode_s: float | None = 0.06, prices: EnergyPrices | None = None) -> CostModel:
    """Return a cost model with measured encodes of `encode_s`, or without any if it is None."""
    model = CostModel(prices or EnergyPrices())
    for _ in range(10 if encode_s is not None else 0):
        model.record_encode(encode_s or 0.0, 0)
    return model


# Quantiles


@given(st.lists(st.floats(0, 1e6), max_size=200), st.floats(0, 1))
def test_quantiles_cover_only_recent_samples(values: list[float], share: float) -> None:
    recent = SampleWindow(50)
    for value in values:
        recent.add(value)
    last = sorted(values[-50:])
    assert len(recent) == len(last)
    assert recent.quantile(share) == (last[min(int(share * len(last)), len(last) - 1)] if last else None)


# Peer estimates


def test_round_trip_and_bandwidth_are_measured_separately() -> None:
    model = costs()
    for now in range(30):
        model.record_response(now, "a", 0.010)
        model.record_response(now, "a", 0.010 + PAYLOAD / 5e6, PAYLOAD)
    assert model.round_trip_s("a") == pytest.approx(0.010)
    assert model.bytes_per_s("a") == pytest.approx(5e6, rel=0.01)
    assert model.fetch_s("a") == pytest.approx(0.010 + PAYLOAD / 5e6, rel=0.01)


def test_round_trip_estimate_ignores_one_outlier() -> None:
    model = costs()
    for now in range(20):
        model.record_response(now, "a", 0.5 if now == 10 else 0.001)
    assert model.round_trip_s("a") == pytest.approx(0.001)


def test_failure_rate_decays_with_time_and_successes() -> None:
    model = costs()
    for _ in range(8):
        model.record_failure(0.0, "a")
    failing = model.failure_rate(0.0, "a")
    assert failing == pytest.approx(0.9, abs=0.01)
    assert model.failure_rate(30.0, "a") == pytest.approx(failing / 2)
    model.record_response(0.0, "a", 0.001)
    assert model.failure_rate(0.0, "a") < failing


def test_the_number_of_known_peers_is_bounded() -> None:
    model = costs()
    for number in range(2 * PEERS_MAX):
        model.record_failure(0.0, f"{number}")
    assert model.failure_rate(0.0, "0") == 0.0
    assert model.failure_rate(0.0, f"{2 * PEERS_MAX - 1}") > 0.0
    assert len(model._network.peers) == PEERS_MAX


# Encode estimates


def test_first_encode_is_excluded_as_warmup() -> None:
    model = CostModel()
    model.record_encode(8.0, 0)
    assert model.encode_s(0) is None
    model.record_encode(0.05, 0)
    assert model.encode_s(0) == 0.05


def test_encode_estimate_includes_queue() -> None:
    model = costs(0.06)
    assert model.encode_s(0) == pytest.approx(0.06)
    assert model.encode_s(3) == pytest.approx(0.24)
    for _ in range(50):  # Batching cuts the time per image to a third.
        model.record_encode(0.08, 3)
    assert model.encode_s(3) == pytest.approx(0.08)
    assert model.encode_s(0) == pytest.approx(0.06)


# Choices


@given(st.floats(0.0005, 20.0), st.integers(0, 20))
def test_waits_stay_within_latency_budget(encode_s: float, ahead: int) -> None:
    model = costs(encode_s)
    expected_s = model.encode_s(ahead)
    assert expected_s is not None
    before_s = model.fetch_wait_s(ahead)
    after_s = model.replication_wait_s(["a"], ahead)
    assert before_s <= min(FETCH_WAIT_FRACTION * expected_s, PEER_WAIT_MAX_S) * (1 + 1e-9)
    assert after_s <= min(REPLICATION_WAIT_FRACTION * expected_s, PEER_WAIT_MAX_S) * (1 + 1e-9)


def test_response_waits_only_if_some_replica_can_confirm_in_time() -> None:
    model = costs(0.026)
    model.record_response(0.0, "wired", 0.0005, 0)
    model.record_response(0.0, "wifi", 0.006, 0)
    assert model.replication_wait_s(["wifi"], 0) == 0
    assert model.replication_wait_s(["wifi", "wired"], 0) == pytest.approx(REPLICATION_WAIT_FRACTION * 0.026)


def test_fetch_wait_is_based_on_fast_encodes() -> None:
    model = CostModel()
    for number in range(64):
        model.record_encode(1.0 if number % 2 else 0.01, 0)  # Large and small images alternate.
    assert model.fetch_wait_s(0) == pytest.approx(FETCH_WAIT_FRACTION * 0.01)


def test_fetch_wait_has_a_default_before_first_encode() -> None:
    model = costs(None)
    assert model.fetch_wait_s(0) == PEER_WAIT_DEFAULT_S


def test_peers_slower_than_an_encode_are_left_out_and_others_ranked_by_cost() -> None:
    model = costs(0.06)
    for now in range(40):
        model.record_response(now, "far", 0.008)
        model.record_response(now, "near", 0.001)
        model.record_response(now, "slow", 0.3)
        model.record_response(now, "thin", 0.001)
        model.record_response(now, "thin", 0.3, PAYLOAD)
        model.record_fetch(now, "thin", KEY, 0.3)
    nodes = sorted(["slow", "far", "thin", "near"], key=lambda node: model.finish_s(40, node, 0.0))
    assert model.cheaper_than_encoding(40, nodes, KEY, 0) == ["near", "far"]
    assert model.cheaper_than_encoding(40, nodes, KEY, 3) == ["near", "far"]
    assert model.cheaper_than_encoding(40, nodes, KEY, 9) == ["near", "far", "thin", "slow"]


def test_slow_canceled_fetch_lowers_only_the_rank_and_only_for_a_while() -> None:
    model = costs()
    model.record_response(0, "a", 0.04, PAYLOAD)
    bytes_per_s = model.bytes_per_s("a")

    def penalty_s(now: float) -> float:
        return model.finish_s(now, "a", 0.0) - model.fetch_s("a")

    model.record_cancellation(0, "a", 0.03)
    model.record_cancellation(0, "a", 0.3, payloads=10)
    assert penalty_s(0) == 0
    model.record_cancellation(0, "a", model.fetch_s("a") + 1)
    assert (model.bytes_per_s("a"), model.failure_rate(0, "a")) == (bytes_per_s, 0)
    assert [penalty_s(0), penalty_s(30)] == pytest.approx([1, 0.5])
    model.record_response(30, "a", 0.001)
    assert penalty_s(30) == pytest.approx(0.375)
    model.reset_peer("a")
    assert penalty_s(30) == 0


def test_slow_fetches_exclude_a_peer_for_one_encoder_until_they_expire() -> None:
    model = costs(0.06)
    for _ in range(FETCH_SAMPLES_MIN):
        model.record_fetch(0, "a", KEY, 0.5)
    for _ in range(10):
        model.record_fetch(0, "a", KEY, 0.001, is_complete=False)
    assert model.cheaper_than_encoding(60, ["a"], KEY, 0) == []
    assert model.cheaper_than_encoding(60, ["a"], b"x" * 64, 0) == ["a"]
    assert model.cheaper_than_encoding(FETCH_SAMPLES_TTL_S + 1, ["a"], KEY, 0) == ["a"]


def test_fetch_times_of_the_oldest_encoders_are_discarded() -> None:
    model = costs()
    keys = [bytes([number]) * 64 for number in range(2 * FETCH_ENCODERS_MAX)]
    for key in keys:
        for _ in range(FETCH_SAMPLES_MIN):
            model.record_fetch(key[0], "a", key, 0.5)
    assert [key for key in keys if model.recent_fetch_s(60, "a", key) == 0.5] == keys[FETCH_ENCODERS_MAX:]


def test_sort_is_stable_for_equal_costs() -> None:
    assert costs().cheaper_than_encoding(0, ["c", "a", "b"], KEY, 0) == ["c", "a", "b"]


def test_slow_peers_are_queried_before_first_encode() -> None:
    model = costs(None)
    for now in range(40):
        model.record_response(now, "slow", 0.3)
    assert model.cheaper_than_encoding(40, ["slow"], KEY, 0) == ["slow"]


def test_silent_peer_is_skipped_until_it_responds() -> None:
    model = costs(0.06)
    requests = 0
    while model.cheaper_than_encoding(0, ["a"], KEY, 0):
        model.record_silence("a", 0.07)
        requests += 1
        assert requests < 20
    assert requests == FETCH_SAMPLES_MIN  # One or two lost packets do not exclude a peer.
    assert model.cheaper_than_encoding(60, ["a"], KEY, 0) == []
    model.record_response(60, "a", 0.001)
    assert model.cheaper_than_encoding(60, ["a"], KEY, 0) == ["a"]


def test_peer_is_queried_if_it_is_likely_to_beat_the_encoder() -> None:
    model = costs(0.06)
    for now in range(FETCH_SAMPLES_MIN):
        assert model.cheaper_than_encoding(now, ["near", "far"], KEY, 0) == [
            "near",
            "far",
        ]  # There are no measurements yet.
        model.record_fetch(now, "near", KEY, 0.008)
        model.record_fetch(now, "far", KEY, 0.05)
    assert model.peer_wait_s(FETCH_SAMPLES_MIN, "near", KEY, 0) == 0.008  # A stable peer is worth the wait.
    assert model.peer_wait_s(FETCH_SAMPLES_MIN, "far", KEY, 0) == model.fetch_wait_s(
        0
    )  # This exceeds the latency budget.
    assert model.cheaper_than_encoding(FETCH_SAMPLES_MIN, ["near", "far"], KEY, 0) == ["near", "far"]


def test_only_stable_peer_gets_longer_wait() -> None:
    model = costs(0.06)
    for now in range(40):
        model.record_fetch(now, "moody", KEY, 0.5 if now % 10 == 0 else 0.004)
        model.record_fetch(now, "steady", KEY, 0.008)
    assert model.peer_wait_s(40, "moody", KEY, 0) == model.fetch_wait_s(0)
    assert model.cheaper_than_encoding(40, ["moody"], KEY, 0) == ["moody"]
    assert model.peer_wait_s(40, "steady", KEY, 0) == 0.008
    model.record_failure(40, "steady")
    assert model.peer_wait_s(40, "steady", KEY, 0) == model.fetch_wait_s(0)


def test_energy_prices_change_decision() -> None:
    radio = EnergyPrices(seconds_per_joule=1.0, joules_per_byte=1e-6, joules_per_encode=0.01)
    assert costs(0.06, radio).cheaper_than_encoding(0, ["a"], KEY, 0) == []  # 0.15 J to receive, 0.01 to encode
    encoder = EnergyPrices(seconds_per_joule=1.0, joules_per_byte=1e-9, joules_per_encode=5.0)
    model = costs(0.06, encoder)
    for now in range(40):
        model.record_response(now, "slow", 0.3)
    assert model.cheaper_than_encoding(40, ["slow"], KEY, 0) == ["slow"]  # slower by 0.24 s, and saves 5 J
    assert model.fetch_wait_s(0) == costs(0.06).fetch_wait_s(
        0
    )  # Energy prices do not override the 1.2 × latency budget.


def test_hedge_delay_follows_peer_latency() -> None:
    model = costs()
    assert model.hedge_after_s("new") == HEDGE_DEFAULT_S
    for now in range(40):
        model.record_response(now, "near", 0.0005)
        model.record_response(now, "far", 0.1)
        model.record_response(now, "moon", 2.5)
    assert model.hedge_after_s("near") == HEDGE_MIN_S
    assert 0.1 < model.hedge_after_s("far") < 0.11
    assert model.hedge_after_s("moon") == HEDGE_MAX_S


@given(st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, 100), st.integers(0, 10**7)), max_size=50))
def test_estimates_stay_within_bounds_for_any_observations(seen: list[tuple[str, float, int]]) -> None:
    model = CostModel()
    for now, (node, seconds, nbytes) in enumerate(seen):
        if seconds > 90:
            model.record_failure(now, node)
        else:
            model.record_response(now, node, seconds, nbytes)
        model.record_encode(seconds, nbytes % 5)
        for peer in "abc":
            assert 0.0 <= model.fetch_s(peer) < math.inf
            assert 0.0 <= model.failure_rate(now, peer) < 1.0
            assert HEDGE_MIN_S <= model.hedge_after_s(peer) <= HEDGE_MAX_S
        assert 0.0 <= model.fetch_wait_s(0) <= PEER_WAIT_MAX_S
