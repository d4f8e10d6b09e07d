"""Finds digests in text, as programs print them and people save them."""

from __future__ import annotations

import re
from collections.abc import Iterator

from ...protocol.names import PREFIX, is_name

# A digest stands alone between blanks, quotes, commas or marks; it is no part of a file's name.
_DIGEST = re.compile(r"(?<![\w./\\-])(?:sha256:)?[0-9a-fA-F]{64}(?!\.?[\w/\\-])", re.ASCII)
# A file's name may itself be a digest, and not that of the file. sha256sum prints the name after the digest (and starts
# the line with a backslash if the name has one); BSD's tools and openssl print it before.
_NAME_BEHIND = re.compile(r"\\?((?:sha256:)?[0-9a-fA-F]{64}) [ *]", re.ASCII)
_NAME_BEFORE = re.compile(r"SHA(?:2-)?256 ?\(.*\) ?= ?([0-9a-fA-F]{64})", re.ASCII)
# Two blanks or a tab end a name, as in what `edgecache has` prints.
_NAME = re.compile(rf"{PREFIX}\S+(?: \S+)*")
# Usual headings of the column in tables, and Excel's `sep=,`. Any other line might be a damaged digest.
_HEADING = re.compile(r"digest|hash|checksum|\bsha-?256\b(?!:)|^sep=", re.IGNORECASE)


def digests_in(line: str) -> list[str]:
    """The digests in `line` as written there, without those in names of files; or the `name:…` that it begins with."""
    line = line.strip()
    if is_name(line):
        return [name[0]] if (name := _NAME.match(line)) is not None else []
    if (named := _NAME_BEHIND.match(line) or _NAME_BEFORE.fullmatch(line)) is not None:
        return [named[1]]
    return _DIGEST.findall(line)


def listed(text: str) -> Iterator[tuple[str, bool]]:
    """Each digest in `text`, with True; and each line that should have one but has none, with False.

    Skips a heading above the first, comments, and lines without a letter or a digit.
    """
    is_above = True
    for line in re.split(r"\r\n?|\n", text):
        if found := digests_in(line):
            is_above = False
            yield from ((digest, True) for digest in found)
        elif is_above and _HEADING.search(line):
            continue
        elif any(map(str.isalnum, line)) and not line.lstrip().startswith("#"):
            yield line.strip(), False
