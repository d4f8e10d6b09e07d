"""The window sizes and pauses of background transfers."""

from __future__ import annotations

import pytest
from edgecache.node.peers.replication.pacer import (
    FIRST_PAUSE_MAX_S,
    SAMPLES,
    SENDER_SHARE_MIN,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    WINDOW_S,
    Pacer,
)

MB = 1_000_000


def measured(sender_share: float, link_s: float, busy_s: float = 0.0, windows: int = SAMPLES) -> Pacer:
    """Return a pacer that has seen a megabyte take `link_s` on the link and `busy_s` on the peer."""
    pacer = Pacer(sender_share)
    for _ in range(windows):
        pacer.record_window(MB, 0.002 + link_s + busy_s, busy_s=busy_s, round_trip_s=0.002)
    return pacer


@pytest.mark.parametrize(("sender_share", "link_share"), [(1.0, 0.2), (0.25, 0.05), (0.001, 0.2 * SENDER_SHARE_MIN)])
def test_senders_divide_a_fifth_of_the_link(sender_share: float, link_share: float) -> None:
    assert 0.1 / (0.1 + measured(sender_share, 0.1).pause_s(MB, 0.1)) == pytest.approx(link_share)


def test_slow_storage_on_the_peer_shrinks_windows_but_is_not_taken_for_a_slow_link() -> None:
    pacer = measured(0.5, 0.01, busy_s=0.2)
    assert pacer.window_bytes == round(MB * WINDOW_S / 0.2)
    assert pacer.pause_s(MB, 0.21) == pytest.approx(0.21)


def test_one_delayed_window_does_not_slow_the_transfer() -> None:
    pacer = measured(1.0, 0.1, windows=1)
    pacer.record_window(MB, 2.0, busy_s=0.0, round_trip_s=0.002)
    assert pacer.pause_s(MB, 0.1) == pytest.approx(0.4)


def test_windows_are_bounded() -> None:
    assert Pacer(1.0).window_bytes == measured(1.0, 100.0).window_bytes == WINDOW_BYTES_MIN
    assert measured(1.0, 0.0).window_bytes == WINDOW_BYTES_MAX


def test_one_sample_never_decides_a_long_pause() -> None:
    assert measured(0.001, 30.0, windows=1).pause_s(MB, 30.0) == FIRST_PAUSE_MAX_S
    assert measured(1.0, 0.1).pause_s(MB, 30.0) < FIRST_PAUSE_MAX_S


def test_one_fast_window_ends_the_pauses_of_a_congested_link() -> None:
    pacer = measured(1.0, 10.0)
    assert pacer.pause_s(MB, 10.0) == pytest.approx(40)
    pacer.record_window(MB, 0.102, busy_s=0.0, round_trip_s=0.002)
    assert pacer.pause_s(MB, 0.1) == pytest.approx(0.4)
