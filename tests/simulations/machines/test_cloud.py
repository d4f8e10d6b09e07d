"""The latency model of the simulated cloud."""

from __future__ import annotations

import pytest
from edgecache.simulations.machines.cloud import slow_start_s

WINDOW = 14_480  # ten packets


@pytest.mark.parametrize(
    ("size", "waits_s"),
    [
        (WINDOW, 0.0),
        (3 * WINDOW, 0.1 - 0.01448),  # Ten packets take 14 ms, and twenty follow their acknowledgement.
        (3 * WINDOW + 1, 2 * 0.1 - 3 * 0.01448),
        (10**8, 3 * 0.1 - 7 * 0.01448),  # eighty packets fill 1 MB/s for 0.1 s
    ],
)
def test_slow_start_stalls_until_window_fills_link(size: int, waits_s: float) -> None:
    assert slow_start_s(size, bytes_per_s=1e6, round_trip_s=0.1) == pytest.approx(waits_s)
