"""Parsers for the names, numbers and timestamps found in logs and spreadsheet exports."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Iterable
from datetime import timezone

import numpy as np
from numpy.typing import NDArray

from ...common.text_files import normalize_whitespace
from ...compat import parse_datetime

# Seconds per unit, for headers such as `time_ms` or `Time (ms)`.
UNITS = {
    **dict.fromkeys(("s", "sec", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "millis", "milliseconds"), 1e-3),
    **dict.fromkeys(("us", "µs", "μs", "microseconds"), 1e-6),
    **dict.fromkeys(("ns", "nanoseconds"), 1e-9),
    **dict.fromkeys(("d", "days"), 86400.0),
}
TIME_MAX_S = 1e11  # 3,000 years
_NUMBER_MAX = 1e20
# The years 2000 to 2099, as Unix times, as spreadsheet serial days and as YYYYMMDDhhmmss.
_EPOCH_S = (946_684_800, 4_102_444_800)
_SHEET_DAYS = (36_526, 73_050)
_COMPACT_DATES = (2000e10, 2100e10)
_YEAR_DAYS = 366

_ONE_GROUP = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}", re.ASCII)
_GROUPED = re.compile(r"[+-]?\d{1,3}(?:[.,]\d{3})+", re.ASCII)
_BLANK_IN_NUMBER = re.compile(r"(?<=\d)[ \u00a0\u2009\u202f'’](?=\d{3}(?!\d))")
_EXPONENT = re.compile(r"[+-]?\d+(?:[.,](\d*))?[eE]\+?(\d+)", re.ASCII)
_MONTHS = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
_MONTH_NUMBERS = {name[:letters]: number for number, name in enumerate(_MONTHS, 1) for letters in (3, 4, None)}
# Unambiguous date formats other than ISO 8601, each with an optional weekday.
_CLEAR_DATES = tuple(
    re.compile(
        rf"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?{date}(?:,? +(?:@ |at )?|[:T])(?P<hour>\d\d?)(?P<rest>:.*)",
        re.ASCII | re.IGNORECASE,
    )
    for date in (
        r"(?P<day>\d\d?)[ /-](?P<month>[a-z]+)\.?[ /-](?P<year>\d{4})",  # 18/Dec/2026, as in access logs
        r"(?P<month>[a-z]+)\.? (?P<day>\d\d?),? (?P<year>\d{4})",  # Dec 18, 2026
        r"(?P<year>\d{4})[/.-](?P<month>\d\d?)[/.-](?P<day>\d\d?)",  # 2026/12/18
        r"(?P<day>\d\d?)\.(?P<month>\d\d?)\.(?P<year>\d{4})",  # 18.12.2026
    )
)
_ZONE = re.compile(r" ?(?:(?:UTC|GMT)?([+-][\d:]+)|UTC|GMT)$", re.ASCII)
# 12/18/2026 or 18-12-2026. The order of day and month depends on the region.
_REGIONAL_DATE = re.compile(r"\s*(\d{1,2})[/-](\d{1,2})[/-](\d{4}),? +(\d{1,2})(?=:)", re.ASCII)
_TWELVE_HOUR = re.compile(r"(?<=[T ])(0?[1-9]|1[0-2])(:[\d:.,]+)\s?([AP])M\b", re.IGNORECASE)
_ACCESS_LOG_TIME = re.compile(r"(\d\d/\w{3}/\d{4}:\d\d):([0-5]\d):([0-5]\d)( [+-]\d{4})", re.ASCII)
_DATE_WITH_SECONDS = re.compile(r"\d{4}-?\d\d-?\d\d[T ]\d\d:?\d\d:?\d\d", re.ASCII)


class AmbiguousValue(ValueError):
    """A cell has more than one possible meaning, or has lost precision to rounding."""


class NumberParser:
    """Parses the numbers in one file and infers whether its decimal separator is a point or a comma."""

    def __init__(self, separator: str) -> None:
        self._decimal = ""  # Empty until the separator is known.
        # Assume decimal points in a comma-separated file until a decimal comma appears.
        self._uses_decimal_point = separator == ","

    def parse(self, text: str) -> float:
        """Parse `text` as a number. Raises `AmbiguousValue` if it is ambiguous and `ValueError` if it is invalid."""
        try:
            if self._uses_decimal_point:
                return float(text)
            if self._decimal == "," and "." not in text:
                return float(text.replace(",", "."))
        except ValueError:
            pass
        return self._parse_with_separators(text)

    def infer_separator(self, texts: Iterable[str]) -> None:
        """Infer the decimal separator from sample cells, because a value such as 1,234 is ambiguous by itself."""
        for text in texts:
            with contextlib.suppress(ValueError):
                self.parse(text)

    def parse_int(self, text: str) -> int:
        """Parse an integer such as 120000, 120,000 or 1.2E+5. Raises `ValueError` if it is invalid or ambiguous."""
        text = text.strip()
        # An integer has no fraction, so its separator groups thousands. But programs do print 120 as 120.000.
        if not self._decimal and _ONE_GROUP.fullmatch(text) and not text.endswith(".000"):
            self._decimal = "," if "." in text else "."
        number = float(text) if text.isascii() and text.isdigit() else self._parse_with_separators(text)
        if not number.is_integer():
            raise ValueError
        return int(number)

    def parse_size(self, text: str, column: str, maximum: int) -> int:
        """Parse an integer up to `maximum`. Raises a `ValueError` that names `column` otherwise.

        Logs write an unknown size as 0, "-" or nothing, and all of these give 0.
        """
        if text.strip() in ("", "-"):
            return 0
        try:
            size = self.parse_int(text)
        except AmbiguousValue as error:
            raise ValueError(f"{column} {error}") from None
        except ValueError:
            size = -1
        if not 0 <= size <= maximum:
            raise ValueError(f"{column} {text[:80]!r} is not an integer from 0 to {maximum}")
        return size

    def _parse_with_separators(self, text: str) -> float:
        """Parse a number that may contain decimal and thousands separators, and record the decimal separator."""
        text = _BLANK_IN_NUMBER.sub("", text.strip())
        separators = [char for char in text if char in ".,"]
        if not separators:
            return float(text)
        decimal = separators[-1]
        if separators.count(decimal) > 1:  # 1.234.567
            decimal = "," if decimal == "." else "."
        elif len(separators) == 1 and _ONE_GROUP.fullmatch(text):
            if not self._decimal:
                thousands = text.replace(decimal, "")
                raise AmbiguousValue(
                    f"{text!r} is ambiguous: it may be {text.replace(',', '.')} or {thousands}. Write one of these."
                )
            decimal = self._decimal
        if self._decimal not in ("", decimal):
            raise AmbiguousValue(f"{text[:80]!r} conflicts with the earlier decimal separator {self._decimal!r}")
        whole, _, fraction = text.partition(decimal)
        if "." in whole or "," in whole:
            if not _GROUPED.fullmatch(whole):
                raise ValueError
            whole = whole.replace(".", "").replace(",", "")
        number = float(f"{whole}.{fraction}")
        self._decimal, self._uses_decimal_point = decimal, decimal == "."
        return number


class TimeParser:
    """Parses the timestamps in one file. The unit of numeric timestamps is inferred after all have been read."""

    def __init__(self, numbers: NumberParser, unit: str | None = None) -> None:
        """Create a parser. `unit` is a key of `UNITS`, or None if the header does not name a unit."""
        self._numbers = numbers
        self._unit = unit
        self._are_dates: bool | None = None
        self._have_zones: bool | None = None
        self._is_day_first: bool | None = None
        self._parse_hour = functools.lru_cache(maxsize=1024)(self._parse_date)

    def infer_date_order(self, texts: Iterable[str]) -> None:
        """Infer the order of day and month from the first date in `texts` that has a day after the 12th."""
        for match in filter(None, map(_REGIONAL_DATE.match, texts)):
            if max(int(match[1]), int(match[2])) > len(_MONTHS):
                self._is_day_first = int(match[1]) > len(_MONTHS)
                return

    def parse(self, text: str) -> float:
        """Parse a date as Unix time, or a number in the file's own unit. Raises `ValueError` if `text` is invalid."""
        if self._are_dates and (match := _ACCESS_LOG_TIME.fullmatch(text)):
            hour, minutes, seconds, zone = match.groups()
            try:  # Parsing a date costs more than the rest of a line, so do it once per hour.
                return self._parse_hour(f"{hour}:00:00{zone}") + 60 * int(minutes) + int(seconds)
            except ValueError:
                pass  # The error below quotes the original text.
        if self._are_dates is not True:
            try:
                time = self._numbers.parse(text)
                if not abs(time) <= _NUMBER_MAX:
                    raise ValueError
                if ("E" in text or "e" in text) and _is_rounded(text, time):
                    raise AmbiguousValue(
                        f"{text[:80]!r} has lost its seconds to spreadsheet rounding. Export all digits."
                    )
                self._are_dates = False
                return time
            except AmbiguousValue as error:
                raise AmbiguousValue(f"time {error}") from None
            except ValueError:
                if self._are_dates is False:
                    raise ValueError(f"time {text[:80]!r} is not a number") from None
        time = self._parse_date(text.strip())
        self._are_dates = True
        return time

    def to_seconds(self, times: NDArray[np.float64]) -> NDArray[np.float64]:
        """Convert ascending `times` to seconds. Raises `AmbiguousValue` if they are rounded or the unit is unclear."""
        if self._are_dates or len(times) < 2:
            return times
        if self._unit is not None:
            return times * UNITS[self._unit]
        first, last = float(times[0]), float(times[-1])
        for unit in (1.0, 1e-3, 1e-6, 1e-9):
            if _EPOCH_S[0] <= first * unit and last * unit < _EPOCH_S[1]:
                if not np.any(np.round(times * unit, 3) % 1000):
                    raise AmbiguousValue("all times end in 000, so a spreadsheet has rounded them. Export all digits.")
                return times * unit
        if _SHEET_DAYS[0] <= first and last < _SHEET_DAYS[1] and last - first <= _YEAR_DAYS:
            return _serial_days_to_seconds(times)
        if _COMPACT_DATES[0] <= first and last < _COMPACT_DATES[1]:
            return _compact_dates_to_seconds(times)
        if max(-first, last) > TIME_MAX_S:
            raise AmbiguousValue(
                f"times from {first:g} to {last:g} fit no known unit. Write dates as 2026-12-18T09:00:00Z, "
                "or put the unit of a count in the header, as in time_ms."
            )
        return times

    def _reorder_date(self, text: str) -> str:
        """Rewrite a regional date with the year first. Raises `AmbiguousValue` if its order is unclear."""
        if (match := _REGIONAL_DATE.match(text)) is None:
            return text
        if self._is_day_first is None:
            self.infer_date_order([text])
        day, month = map(int, match.group(1, 2) if self._is_day_first else match.group(2, 1))
        if self._is_day_first is None and day != month:
            raise AmbiguousValue(
                f"time {text[:80]!r} may start with the day or the month, and no other date settles it. Use YYYY-MM-DD."
            )
        if day <= len(_MONTHS) < month:
            first = "day" if self._is_day_first else "month"
            raise AmbiguousValue(
                f"time {text[:80]!r} conflicts with dates that start with the {first}. Use YYYY-MM-DD."
            )
        return f"{match[3]}-{month:02}-{day:02}T{match[4]:0>2}{text[match.end() :]}"

    def _parse_date(self, text: str) -> float:
        """Parse a date and time as Unix time, assuming UTC if it has no time zone."""
        iso = self._reorder_date(_TWELVE_HOUR.sub(_to_24_hours, text))
        try:
            try:
                date = parse_datetime(iso)
            except ValueError:
                date = parse_datetime(iso := _to_iso_8601(iso))
        except ValueError:
            raise ValueError(
                f"time {text[:80]!r} is not a number of seconds, or a date such as 2026-12-18T09:00:00Z"
            ) from None
        if not _DATE_WITH_SECONDS.match(iso):
            raise AmbiguousValue(f"time {text!r} has no seconds. Format the column with seconds before exporting it.")
        has_zone = date.tzinfo is not None
        if self._have_zones not in (None, has_zone):
            raise AmbiguousValue(f"time {text!r}: either all times or none must have a time zone")
        self._have_zones = has_zone
        return (date if has_zone else date.replace(tzinfo=timezone.utc)).timestamp()


def normalize_name(name: str) -> str:
    """Return a name without the invisible differences that pasting it into a spreadsheet can add."""
    if name.isascii():  # This runs for every row.
        return name.strip()
    return normalize_whitespace(name).strip()


def has_regional_date(text: str) -> bool:
    """Return whether `text` starts with a date whose order of day and month must be inferred."""
    return _REGIONAL_DATE.match(text) is not None


def _to_24_hours(match: re.Match[str]) -> str:
    hour = int(match[1]) % 12 + (12 if match[3].upper() == "P" else 0)
    return f"{hour:02}{match[2]}"


def _to_iso_8601(text: str) -> str:
    """Rewrite a date in one of the other supported formats as ISO 8601. Return any other text unchanged."""
    if (match := next(filter(None, (pattern.fullmatch(text) for pattern in _CLEAR_DATES)), None)) is None:
        return text
    month = _MONTH_NUMBERS.get(match["month"].lower(), match["month"])
    rest = _ZONE.sub(lambda zone: zone[1] or "Z", match["rest"])
    return f"{match['year']}-{month:0>2}-{match['day']:0>2}T{match['hour']:0>2}{rest}"


def is_time(text: str) -> bool:
    """Return whether `text` looks like a timestamp, even an ambiguous one."""
    try:
        TimeParser(NumberParser(";")).parse(text)
    except AmbiguousValue:
        return True
    except ValueError:
        return False
    return True


def _is_rounded(text: str, time: float) -> bool:
    """Return whether scientific notation such as 1.79758E+09 has dropped the seconds. Small values like 9E+2 pass."""
    exponent = _EXPONENT.fullmatch(text.strip())
    return exponent is not None and abs(time) >= 1e4 and int(exponent[2]) > len(exponent[1] or "")


def _compact_dates_to_seconds(times: NDArray[np.float64]) -> NDArray[np.float64]:
    """Convert numbers of the form YYYYMMDDhhmmss to Unix time. Raises `AmbiguousValue` if any is not a date."""
    whole = np.floor(times)
    numbers, positions = np.unique(whole.astype(np.int64), return_inverse=True)
    seconds = np.empty(len(numbers))
    for index, number in enumerate(numbers):
        digits = str(number)
        try:
            seconds[index] = parse_datetime(f"{digits[:8]}T{digits[8:]}Z").timestamp()
        except ValueError:
            raise AmbiguousValue(
                f"time {digits} is not a date of the form YYYYMMDDhhmmss. Correct it, "
                "or put the unit of a count in the header, as in time_ns."
            ) from None
    converted: NDArray[np.float64] = seconds[positions] + (times - whole)
    return converted


def _serial_days_to_seconds(times: NDArray[np.float64]) -> NDArray[np.float64]:
    """Convert spreadsheet serial days to seconds.

    Values from 36,526 to 73,050 could also be seconds since midnight (about 10:00 to 20:00). They are taken as days
    only if they have the long decimal fractions needed to express whole milliseconds.

    Raises:
        AmbiguousValue: If the values could already be seconds.
    """
    ms = times * 86_400_000
    if np.all(np.abs(ms - np.round(ms)) < 0.05) and np.any(np.abs(times * 1000 - np.round(times * 1000)) > 1e-3):
        return np.round(ms) / 1000
    raise AmbiguousValue(
        "times may be seconds or (possibly rounded) spreadsheet days. Name the column time_s or time_days."
    )
