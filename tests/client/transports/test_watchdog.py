"""Tests when a socket request is given up."""

import pytest
from edgecache.client.transports.watchdog import (
    CHECK_INTERVAL_S,
    PROBE,
    NodeHung,
    RequestExpired,
    ResponseStalled,
    Watchdog,
)


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ("", (NodeHung, 1)),
        ("congested", (NodeHung, 8.5)),
        ("downloading", (ResponseStalled, 2.5)),
        ("receiving", (RequestExpired, 30)),
        ("receiving downloading total", (RequestExpired, 30)),
        ("receiving downloading", None),
    ],
)
def test_only_an_arriving_response_outlasts_the_default_timeout(conditions, expected):
    watchdog = Watchdog(PROBE, 30, is_total="total" in conditions)
    link = {"is_downloading": "downloading" in conditions, "is_congested": "congested" in conditions}
    outcome = None
    for checks in range(1, 1000):
        try:
            watchdog.check("receiving" in conditions, **link)
        except (NodeHung, RequestExpired) as error:
            outcome = type(error), checks * CHECK_INTERVAL_S
            break
    assert outcome == expected
