"""Explains `--until DATE`, which ends where that day begins. Scripts delete by it, so it cannot include the day."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import timedelta

from ...compat import parse_datetime
from .formatting import warn

_DATE = re.compile(r"\d{4}-?(\d\d-?\d\d|W\d\d-?\d)", re.ASCII)


def explain_bare_date(until: str | None) -> None:
    """If `until` is a date without a time, say on standard error which date would include that day."""
    if until is not None and _DATE.fullmatch(until.strip()):
        with suppress(ValueError, OverflowError):  # The filter itself reports an invalid date.
            day = parse_datetime(until.strip()).date()
            warn(f"--until {day} ends as that day begins; to include it, use --until {day + timedelta(days=1)}")
