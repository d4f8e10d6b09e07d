"""Tests for the timestamps and sizes of logs."""

import numpy as np
import pytest
from edgecache.simulations.logs.cells import NumberParser, TimeParser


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


def to_seconds(*texts, unit=None):
    parser = TimeParser(NumberParser(","), unit)
    seconds = parser.to_seconds(np.array([parser.parse(text) for text in texts]))
    return (seconds - seconds[0]).tolist()


def test_fourteen_digits_are_a_date_unless_the_header_names_a_unit():
    assert to_seconds("20261231235959", "20270101000000.5", "20270101002959") == [0, 1.5, 1800]
    assert to_seconds("20270103181320", "20270103182320", unit="ms") == [0, 1]


@pytest.mark.parametrize("text", ["20270103181360", "20270103186020", "20270230181320", "20271303181320"])
def test_fourteen_digits_that_are_no_date_are_named(text):
    with pytest.raises(ValueError, match=f"time {text} is not a date"):
        to_seconds("20270103181320", text)


@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize(
    ("texts", "sizes"),
    [
        (["91,000", " 91,500", "1,091,000"], [91_000, 91_500, 1_091_000]),
        (["91.500", "91.000"], [91_500, 91_000]),
        (["512,0", "91,000"], [512, 91]),
    ],
)
def test_separator_in_a_size_groups_thousands_unless_it_is_known_to_be_decimal(separator, texts, sizes):
    numbers = NumberParser(separator)
    assert [numbers.parse_size(text, "bytes", 10**9) for text in texts] == sizes
