"""Reads logs whose lines say what is what: JSON, an object a line, and web servers' access logs. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator

from ..client.images.files import looks_like_a_picture

WEB_COLUMNS = ("time", "device", "image", "bytes")
# The combined format of nginx and Apache, and what begins like it; Apache may put the site's name before it.
_WEB = re.compile(
    r"(?:\S+:\d+ )?(?P<device>\S+) \S+ [^\[]*\[(?P<time>\d\d/[A-Z][a-z]{2}/\d{4}:[\d:]{8} [+-]\d{4})\] "
    r'"(?:(?P<method>[A-Z]+) (?P<url>\S+)[^"]*|[^"]*)" (?P<status>\d{3}) (?P<bytes>\d+|-)',
    re.ASCII,
)
# Sent, sent in part, and still the same in the browser's own cache: each time somebody looked at the picture.
_SEEN = ("200", "206", "304")


def is_json(line: str) -> bool:
    """Whether a file that begins with `line` is JSON."""
    return line.lstrip().startswith(("{", "["))


def is_web(line: str) -> bool:
    """Whether a file that begins with `line` is a web server's access log."""
    return _WEB.match(line) is not None


def json_objects(lines: Iterable[str]) -> Iterator[tuple[int, dict[str, object]]]:
    """The number and the object of each line; also of an array that has each on a line of its own. ValueError."""
    for number, line in enumerate(lines, 1):
        text = line.strip().rstrip(",")
        if text in ("", "[", "]"):
            continue
        try:
            found = json.loads(text)
        except (ValueError, RecursionError):
            found = None
        if not isinstance(found, dict):
            raise ValueError(f"line {number}: {text[:80]!r} is no JSON object: jq -c '.[]' FILE writes one a line")
        yield number, found


def web_requests(lines: Iterable[str]) -> Iterator[tuple[int, tuple[str, ...]]]:
    """The number and WEB_COLUMNS of each line by which a picture was got."""
    for number, line in enumerate(lines, 1):
        found = _WEB.match(line)
        if found is None or found["method"] != "GET" or found["status"] not in _SEEN:
            continue
        if looks_like_a_picture(found["url"].partition("?")[0]):
            size = found["bytes"] if found["status"] == "200" else ""
            yield number, (found["time"], found["device"], found["url"], "" if size in ("0", "-") else size)
