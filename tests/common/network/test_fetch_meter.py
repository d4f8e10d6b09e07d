"""The speed at which a peer delivers entries."""

import pytest
from edgecache.common.network.fetch_meter import BYTES_PER_S_ASSUMED, SAMPLE_TTL_S, FetchMeter


def test_concurrent_fetches_show_the_speed_of_their_connection():
    meter = FetchMeter()
    meter.begin(1, 0, 0)
    meter.begin(2, 0, 0)
    assert meter.bytes_per_s(0.5, 100) == BYTES_PER_S_ASSUMED
    meter.end(1, 1, 100_000)
    assert meter.bytes_per_s(1.5, 150_000) == 100_000
    meter.end(2, 2, 200_000)
    assert meter.bytes_per_s(3, 200_000) == 100_000


@pytest.mark.parametrize(
    ("first", "last", "assumed"), [(1e6, 1e5, 1e6), (1e8, 1e5, BYTES_PER_S_ASSUMED), (1e5, 1e8, 1e8), (1e5, 1e5, 1e5)]
)
def test_idle_peer_may_have_recovered_but_not_beyond_its_best(first, last, assumed):
    meter = FetchMeter()
    meter.begin(1, 0, 0)
    meter.end(1, 1, first)
    meter.begin(2, 1, first)
    meter.end(2, 2, first + last)
    assert meter.bytes_per_s(3, first + last) == last
    assert meter.bytes_per_s(3 + SAMPLE_TTL_S, first + last) == assumed
