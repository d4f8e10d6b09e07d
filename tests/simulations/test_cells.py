"""Tests for the timestamp formats of logs."""

import pytest
from edgecache.simulations.cells import NumberParser, TimeParser


def parse(text):
    return TimeParser(NumberParser(",")).parse(text)


@pytest.mark.parametrize(
    "text",
    [
        "8 Sep 2026 09:05:07",
        "08-SEP-2026 9:05:07",
        "8 September 2026, 9:05:07",
        "Sept. 8, 2026 at 9:05:07 AM",
        "Sep 8, 2026 @ 09:05:07.000",
        "Tue, 08 Sep 2026 09:05:07 GMT",
        "Tue Sep 08 2026 11:05:07 GMT+0200",
        "Tuesday, September 8, 2026 9:05:07 AM",
        "08/Sep/2026:04:05:07 -0500",
        "2026-09-08 09:05:07 UTC",
        "2026-09-08 9:05:07",
        "2026/9/8 9:05:07",
        "2026.09.08 09:05:07",
        "8.9.2026, 9:05:07",
    ],
)
def test_unambiguous_date_is_accepted(text):
    assert parse(text) == parse("2026-09-08T09:05:07Z")


@pytest.mark.parametrize(
    "text", ["8 Sepia 2026 09:05:07", "31 Sep 2026 09:05:07", "8 Sep 2026 09:05:07 CST", "8 Sep 26 09:05:07"]
)
def test_invalid_or_ambiguous_date_is_rejected(text):
    with pytest.raises(ValueError, match=text):
        parse(text)
