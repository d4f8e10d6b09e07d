"""The cloud is asked unless measurements say that it loses to the encoder."""

import math

import pytest
from edgecache.node.tiers.cloud.cost_model import SAMPLE_INTERVAL_S, CloudCostModel


def model_after(hits=(), misses=()):
    model = CloudCostModel()
    for is_hit, latencies in (True, hits), (False, misses):
        for seconds in latencies:
            model.record_response(0.0, seconds, is_hit=is_hit)
    return model


@pytest.mark.parametrize("history", [{}, {"hits": [9.0]}, {"misses": [0.01] * 400}, {"hits": [9.0, 0.01, 9.0]}])
def test_fast_encoder_asks_a_cloud_that_has_not_proved_slower(history):
    assert model_after(**history).should_query(0.0, encode_s=0.02)


def test_encoder_does_not_wait_for_an_unmeasured_cloud():
    assert model_after().miss_latency_s == math.inf
    assert model_after(misses=[9.0, 0.01, 0.02]).miss_latency_s == 0.02


def test_slow_misses_do_not_rule_out_a_library():
    model = model_after(misses=[0.3] * 3)
    assert not model.should_query(0.0, encode_s=0.2)
    assert model.should_query(0.0, encode_s=0.2, is_known=True)
    assert model.should_query(0.0, encode_s=0.4)


def test_losing_downloads_become_one_a_minute_until_the_link_improves():
    model, asked = model_after(hits=[0.3] * 3), []
    for now in range(int(3 * SAMPLE_INTERVAL_S) + 3):
        if model.should_query(now, encode_s=0.2, is_known=True):
            asked.append(now)
            model.record_response(now, 0.3 if now < 150 else 0.1, is_hit=True)
    assert asked == [60, 120, 180, 181, 182]
