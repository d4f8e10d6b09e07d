"""Describes what a similarity search left out, in the same words for HTTP, Python and the command line."""

from __future__ import annotations


def describe_gaps(compared: int, unread: int, asked: int, answered: int) -> str:
    """Return a warning for the counters of a partial search, or an empty string if it was complete."""
    gaps = []
    if unread:
        gaps.append(
            f"compared with {compared:,} images, but {unread:,} are not indexed or could not be read in time "
            "(retry, and increase --memory if that number does not fall)"
        )
    if answered < asked:
        gaps.append(f"{answered} of {asked} other members responded")
    return f"the results may be incomplete: {'; '.join(gaps)}" if gaps else ""
