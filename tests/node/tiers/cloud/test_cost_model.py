"""Tests for the cost model that chooses between a cloud lookup and local encoding."""

from __future__ import annotations

from edgecache.node.tiers.cloud.cost_model import HALF_LIFE_S, CloudCostModel


def model_after(lookups: int, hit_share: float, hit_s: float, miss_s: float) -> CloudCostModel:
    model, hit_interval = CloudCostModel(), round(1 / hit_share) if hit_share else lookups + 1
    for number in range(1, lookups + 1):
        is_hit = number % hit_interval == 0
        model.record_response(0.0, hit_s if is_hit else miss_s, is_hit=is_hit)
    return model


def test_only_slow_encoder_queries_cloud() -> None:
    model = model_after(400, hit_share=0.2, hit_s=0.1, miss_s=0.05)
    assert model.should_query(0.0, encode_s=3.0)
    assert not model.should_query(0.0, encode_s=0.06)


def test_cloud_without_hits_is_skipped() -> None:
    assert not model_after(400, hit_share=0, hit_s=0.1, miss_s=0.05).should_query(0.0, encode_s=3.0)


def test_certain_hit_is_fetched_if_encoding_is_slower() -> None:
    model = model_after(400, hit_share=0.01, hit_s=0.1, miss_s=0.05)
    assert model.should_query(0.0, encode_s=0.2, is_known=True)
    assert not model.should_query(0.0, encode_s=0.05, is_known=True)


def test_cloud_is_skipped_after_latency_rises() -> None:
    model = model_after(50, hit_share=0.5, hit_s=0.05, miss_s=0.05)
    assert model.should_query(0.0, encode_s=0.5)
    for _ in range(10):
        model.record_timeout(0.0, seconds=0.5)
    assert not model.should_query(0.0, encode_s=0.5)


def test_short_timeout_does_not_lower_latency_estimate() -> None:
    model = model_after(50, hit_share=0.5, hit_s=0.4, miss_s=0.4)
    before = model.miss_latency_s(0.0)
    model.record_timeout(0.0, seconds=0.01)
    assert model.miss_latency_s(0.0) == before


def test_estimates_decay_until_cloud_is_retried() -> None:
    model = model_after(400, hit_share=0, hit_s=0.1, miss_s=5.0)
    assert not model.should_query(HALF_LIFE_S, encode_s=1.0)
    assert model.should_query(12 * HALF_LIFE_S, encode_s=1.0)
