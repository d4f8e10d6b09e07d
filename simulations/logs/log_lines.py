"""Parsers for JSON Lines logs and web server access logs."""

from __future__ import annotations

import functools
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator

JQ_HINT = "Convert with: jq -c '.[]' FILE"
CLIENT_CHARS_MAX = 1024
"""How much of the text before a request's time is searched for the client."""
# The common and combined log formats of nginx and Apache, from the time on.
_REQUEST = re.compile(
    r" \[(?P<time>\d\d/[A-Z][a-z]{2}/\d{4}:[\d:]{8} [+-]\d{4})\] "
    r'"(?:(?P<method>[A-Z]+) (?P<url>\S+)(?: [^"]*)?|[^"]*)" (?P<status>\d{3}) (?P<bytes>\d+|-)',
    re.ASCII,
)
# Terminal colors, remarks in parentheses, and every member of a list but the first.
_DECORATION = re.compile(r'\x1b\[[\d;]*[A-Za-z]| \([^()]*\)|, ?[^\s,"]+', re.ASCII)
# IPv6, or else IPv4, to which grep may have attached a file name.
_ADDRESS = re.compile(r"((?=.*::|(?:\w+:){7})[\da-fA-F:.]+(?:%\w+)?)|(?:.*[:|=])?(\d+\.\d+\.\d+\.\d+)", re.ASCII)
_JSON_START = re.compile(r'\s*(?:\{|\[\s*(?:[{\["\]]|$))')


def is_json(line: str) -> bool:
    """Return whether a file whose first line is `line` looks like JSON."""
    return _JSON_START.match(line) is not None


def is_access_log(line: str) -> bool:
    """Return whether `line` is in the format of a web server access log."""
    return _REQUEST.search(line) is not None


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
            raise ValueError(f"line {number}: {text[:80]!r} is not a JSON object. {JQ_HINT}")
        yield number, parsed


def parse_access_log(lines: Iterable[tuple[int, str]], skipped: Counter[str]) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Yield the number of each request's line, with its time, method, URL, status, size and text for `find_client`.

    The other numbered `lines` are counted in `skipped`, unless they are blank.
    """
    for number, line in lines:
        if match := _REQUEST.search(line):
            # A malformed request has neither a method nor a URL.
            yield number, (*match.groups("?"), line[: match.start()][-CLIENT_CHARS_MAX:])
        elif line.strip():
            skipped["not in access log format"] += 1


@functools.lru_cache(maxsize=4096)
def find_client(text: str) -> str:
    """Return the client from text that ends with the client, its identd name (usually "-") and its user.

    Counting words is not enough, because anything may precede the client, and a user's name may contain spaces.
    """
    words = _DECORATION.sub("", text).split()
    if len(words) <= 2:
        return words[0] if words else "-"
    host_name = ""
    for index in reversed(range(len(words) - 2)):
        word = words[index]
        if address := _ADDRESS.fullmatch(word.strip('"[]')):
            return address[1] or address[2]
        if word.endswith((":", "|")):  # The end of a syslog header or of a container's name.
            break
        if not host_name and word != "-" and words[index + 1] == "-":
            host_name = word
    return host_name or words[-3]
