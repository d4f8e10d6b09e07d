"""Attributes each miss of a run to one cause."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from ..record import Outcome, Presence, RunRecord
from .bounds import find_in_bucket, find_possible_hits

CAUSES: Mapping[str, str] = MappingProxyType(
    {
        "never_seen": "nobody had seen the image",
        "elsewhere": "another site or the library had it",
        "evicted": "it was evicted",
        "late": "the site had it, but not in time",
        "other": "other",
    }
)
"""The key and label of each cause, in order of precedence."""


def count_misses(record: RunRecord) -> dict[str, int]:
    """Count each miss under the first of the `CAUSES` that applies. A failed request is not a miss."""
    sent = record.outcomes != Outcome.DOWN
    applies = {
        "never_seen": ~find_possible_hits(record.requests, sent)["cluster_cloud"],
        "elsewhere": find_in_bucket(record.requests)[sent],
        "evicted": record.presence[sent] == Presence.EVICTED,
        "late": record.presence[sent] == Presence.AT_SITE,
    }
    unexplained = record.outcomes[sent] == Outcome.ENCODER
    counts = {}
    for cause, mask in applies.items():
        counts[cause] = int((unexplained & mask).sum())
        unexplained &= ~mask
    return {**counts, "other": int(unexplained.sum())}
