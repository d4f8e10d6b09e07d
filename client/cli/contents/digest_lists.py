"""Extracts digests from checksum output, spreadsheets and other text."""

from __future__ import annotations

import re
from collections.abc import Iterator

from ....protocol.names import PREFIX, is_name

# A digest is delimited by whitespace, quotes or punctuation, and is not part of a file name.
_DIGEST = re.compile(r"(?<![\w./\\-])(?:sha256:)?[0-9a-fA-F]{64}(?!\.?[\w/\\-])", re.ASCII)
# A file name may itself look like a digest. sha256sum prints the name after the digest, and starts the line with a
# backslash if the name contains one. BSD tools and openssl print the name first.
_GNU_CHECKSUM = re.compile(r"\\?((?:sha256:)?[0-9a-fA-F]{64}) [ *]", re.ASCII)
_BSD_CHECKSUM = re.compile(r"SHA(?:2-)?256 ?\(.*\) ?= ?([0-9a-fA-F]{64})", re.ASCII)
# Two spaces or a tab end a name, as in the output of `edgecache has`.
_NAME = re.compile(rf"{PREFIX}\S+(?: \S+)*")
# Common column headings, and Excel's `sep=,`. Any other line might be a malformed digest.
_HEADING = re.compile(r"digest|hash|checksum|\bsha-?256\b(?!:)|^sep=", re.IGNORECASE)
_LINE_END = re.compile(r"\r\n?|[\n\0]")  # `sha256sum -z` ends its lines with NUL.


def has_several_lines(text: str) -> bool:
    return sum(bool(line.strip()) for line in _LINE_END.split(text)) > 1


def find_digests(line: str) -> list[str]:
    """Return the digests in `line` verbatim, ignoring those in file names.

    If the line starts with a `name:` key, return only that key.
    """
    line = line.strip()
    if is_name(line):
        return [name[0]] if (name := _NAME.match(line)) is not None else []
    if (match := _GNU_CHECKSUM.match(line) or _BSD_CHECKSUM.fullmatch(line)) is not None:
        return [match[1]]
    return _DIGEST.findall(line)


def parse_digest_list(text: str) -> Iterator[tuple[str, bool]]:
    """Yield `(digest, True)` for each digest in `text` and `(line, False)` for each malformed line.

    Headings before the first digest, comments and lines without letters or digits are skipped.
    """
    in_header = True
    for line in _LINE_END.split(text):
        if found := find_digests(line):
            in_header = False
            yield from ((digest, True) for digest in found)
        elif in_header and _HEADING.search(line):
            continue
        elif any(map(str.isalnum, line)) and not line.lstrip().startswith("#"):
            yield line.strip(), False
