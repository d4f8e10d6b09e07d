"""Parsers for JSON Lines logs and web server access logs."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator

from ..client.images.files import has_image_extension

ACCESS_LOG_COLUMNS = ("time", "device", "image", "bytes")
# Matches the start of the nginx and Apache combined log format. Apache may prepend the virtual host.
_ACCESS_LOG_LINE = re.compile(
    r"(?:\S+:\d+ )?(?P<device>\S+) \S+ [^\[]*\[(?P<time>\d\d/[A-Z][a-z]{2}/\d{4}:[\d:]{8} [+-]\d{4})\] "
    r'"(?:(?P<method>[A-Z]+) (?P<url>\S+)[^"]*|[^"]*)" (?P<status>\d{3}) (?P<bytes>\d+|-)',
    re.ASCII,
)
# OK, Partial Content and Not Modified all mean that someone viewed the image.
_VIEWED_STATUSES = ("200", "206", "304")


def is_json(line: str) -> bool:
    """Return whether a file whose first line is `line` looks like JSON."""
    return line.lstrip().startswith(("{", "["))


def is_access_log(line: str) -> bool:
    """Return whether `line` is in the format of a web server access log."""
    return _ACCESS_LOG_LINE.match(line) is not None


def parse_json_lines(lines: Iterable[str]) -> Iterator[tuple[int, dict[str, object]]]:
    """Yield the line number and parsed object for each line. A JSON array with one object per line also works.

    Raises `ValueError` if a line is not a JSON object.
    """
    for number, line in enumerate(lines, 1):
        text = line.strip().rstrip(",")
        if text in ("", "[", "]"):
            continue
        try:
            parsed = json.loads(text)
        except (ValueError, RecursionError):
            parsed = None
        if not isinstance(parsed, dict):
            raise ValueError(f"line {number}: {text[:80]!r} is not a JSON object. Convert with: jq -c '.[]' FILE")
        yield number, parsed


def parse_access_log(lines: Iterable[str], skipped: Counter[str]) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Yield the line number and the `ACCESS_LOG_COLUMNS` values of each successful GET of an image.

    All other lines that are not blank are counted in `skipped`, by reason.
    """
    for number, line in enumerate(lines, 1):
        if (match := _ACCESS_LOG_LINE.match(line)) is None:
            if line.strip():
                skipped["not in access log format"] += 1
        elif match["method"] != "GET" or match["status"] not in _VIEWED_STATUSES:
            skipped["not a successful GET"] += 1
        elif not has_image_extension(match["url"].partition("?")[0]):
            skipped["not an image URL"] += 1
        else:
            size = match["bytes"] if match["status"] == "200" else ""
            yield number, (match["time"], match["device"], match["url"], size)
