"""Finds the whole digests of the short ones that commands print on a terminal."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from ...protocol.listing import PREFIX_DIGITS, PREFIXES_MAX
from ..arguments import batches
from ..errors import Refused
from .terminal import SHORT_DIGITS

if TYPE_CHECKING:
    from ..listing import Listing
    from .command_client import CommandClient

DIGITS_MIN, DIGITS_MAX = PREFIX_DIGITS, 32  # Anything longer is probably a whole digest that lost some digits.
_SHORT_DIGEST = re.compile(rf"(?:sha256:)?[0-9a-fA-F]{{{DIGITS_MIN},{DIGITS_MAX}}}", re.ASCII)
_TOO_SHORT_DIGEST = re.compile(rf"(?:sha256:)?[0-9a-fA-F]{{5,{DIGITS_MIN - 1}}}", re.ASCII)
NO_MATCH = "no image on the devices has this short digest; the cloud needs the whole one"


class Expansion(NamedTuple):
    """The whole digest, or else the reason why there is none."""

    digest: str | None
    problem: str = ""


def is_short_digest(text: str) -> bool:
    return _SHORT_DIGEST.fullmatch(text) is not None


def describe_unusable(text: str) -> str:
    """Explain why `text` was not expanded although it resembles a short digest, or return "" if it does not."""
    if is_short_digest(text):
        return "a short digest works only as an argument of get or has; standard input needs all 64 hexadecimal digits"
    if _TOO_SHORT_DIGEST.fullmatch(text):
        return f"expected a file or 64 hexadecimal digits; get and has also take the first {DIGITS_MIN} to {DIGITS_MAX}"
    return ""


def describe_refused_delete(short: str) -> str:
    """Explain why `rm` does not take a short digest, and how to find the whole one."""
    command = f"edgecache ls -q | grep :{_digits_of(short)[:SHORT_DIGITS]}"
    return f"a delete needs the whole digest, or the file; to find the digest, run: {command}"


async def expand_short_digests(cache: CommandClient, shorts: Collection[str]) -> dict[str, Expansion]:
    """Look for the short digests among the entries of every encoder.

    Otherwise, the short digest of an image that only another encoder has could select a different image.
    """
    prefixes = sorted({_digits_of(short)[:PREFIX_DIGITS] for short in shorts})
    try:
        return await _expand([cache.all_entries(batch) for batch in batches(prefixes, PREFIXES_MAX)], shorts)
    except Refused as refusal:
        if not refusal.detail.startswith("query 'prefix'"):
            raise
    return await _expand([cache.all_entries()], shorts)  # Release 0.2.0 can only list everything.


async def _expand(listings: list[Listing], shorts: Collection[str]) -> dict[str, Expansion]:
    matches: dict[str, set[str]] = {_digits_of(short): set() for short in shorts}
    lengths, warning = set(map(len, matches)), ""
    for listing in listings:
        async for entry in listing:
            digits = _digits_of(entry.digest)
            for length in lengths:
                if (found := matches.get(digits[:length])) is not None and len(found) < 2:
                    found.add(digits)
        warning = warning or listing.warning
    return {short: _choose(short, matches[_digits_of(short)], warning) for short in shorts}


def _choose(short: str, matches: set[str], warning: str) -> Expansion:
    if len(matches) > 1:
        return Expansion(None, "several images have this short digest; pass more digits or the file")
    if not matches:
        return Expansion(None, f"no reachable member has this short digest; {warning}" if warning else NO_MATCH)
    # The intended image may be on the absent member. One of a million others then has the same 8 digits with a
    # probability of 2e-4, and the same 12 with one of 4e-9.
    if warning and len(_digits_of(short)) < SHORT_DIGITS:
        return Expansion(None, f"pass at least {SHORT_DIGITS} digits, or the file; {warning}")
    return Expansion(min(matches))  # Other spellings of the digest share the set.


def _digits_of(digest: str) -> str:
    return digest.removeprefix("sha256:").lower()
