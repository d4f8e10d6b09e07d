"""Decides which image a short digest means, for the command, Python and HTTP. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

from .keys import PRINTED_DIGITS
from .listing import PREFIX_DIGITS

DIGITS_MIN, DIGITS_MAX = PREFIX_DIGITS, 32  # Anything longer is probably a whole digest that lost some digits.
SHORT_DIGEST_PATTERN = rf"(sha256:)?[0-9a-fA-F]{{{DIGITS_MIN},{DIGITS_MAX}}}"
NOT_SHA256 = "digests are SHA-256, so store an MD5 or another ID with put --name"
NO_MATCH = f"no image on the devices has this short digest; the cloud needs the whole one; {NOT_SHA256}"

_SHORT_DIGEST = re.compile(SHORT_DIGEST_PATTERN, re.ASCII)


class Outcome(Enum):
    FOUND = auto()
    MISSING = auto()
    INCONCLUSIVE = auto()
    REFUSED = auto()


class Expansion(NamedTuple):
    """The whole digest in hexadecimal, or else the reason why there is none."""

    outcome: Outcome
    digest: str | None = None
    problem: str = ""
    is_miss: bool = False
    """Whether no image has matched. Digits that are refused although they match are no miss."""


IN_NAMESPACE = Expansion(Outcome.REFUSED, problem="a namespace cannot be listed, so pass the whole digest")


def is_short_digest(text: str) -> bool:
    return _SHORT_DIGEST.fullmatch(text) is not None


class ShortDigestMatcher:
    """Matches short digests against a listing.

    The listing must cover every encoder. Otherwise, the short digest of an image that only another encoder has could
    select a different image.
    """

    def __init__(self, shorts: Iterable[str]) -> None:
        self._matches: dict[str, set[str]] = {_digits_of(short): set() for short in shorts}
        self._lengths = set(map(len, self._matches))
        self.prefixes = sorted({digits[:PREFIX_DIGITS] for digits in self._matches})
        """The prefixes to list, in hexadecimal."""

    def add(self, digest: str) -> None:
        """Record a whole digest from the listing."""
        digits = _digits_of(digest)
        for length in self._lengths:
            found = self._matches.get(digits[:length])
            if found is not None and len(found) < 2:
                found.add(digits)

    def expand(self, short: str, warning: str) -> Expansion:
        """Return what `short` means. `warning` says why the listing is incomplete, and is otherwise empty."""
        matches = self._matches[_digits_of(short)]
        if len(matches) > 1:
            return Expansion(Outcome.REFUSED, problem="several images have this short digest; pass more digits")
        if not matches and warning:
            problem = f"no reachable member has this short digest; {warning}"
            return Expansion(Outcome.INCONCLUSIVE, problem=problem, is_miss=True)
        if not matches:
            return Expansion(Outcome.MISSING, problem=NO_MATCH, is_miss=True)
        # The intended image may be on the absent member. One of a million others then has the same 8 digits with a
        # probability of 2e-4, and the same 12 with one of 4e-9.
        if warning and len(_digits_of(short)) < PRINTED_DIGITS:
            return Expansion(Outcome.INCONCLUSIVE, problem=f"pass at least {PRINTED_DIGITS} digits; {warning}")
        return Expansion(Outcome.FOUND, min(matches))


def _digits_of(digest: str) -> str:
    return digest.removeprefix("sha256:").lower()
