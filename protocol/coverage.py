"""Describes what a search or a listing left out, in the same words for HTTP, Python and the command line."""

from __future__ import annotations

from collections.abc import Iterable

_NAMES_SHOWN_MAX = 5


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


def describe_losses(lost: int) -> str:
    """Return a notice for a search that could not cover `lost` indexed files, or an empty string if there are none."""
    if not lost:
        return ""
    subject = "1 indexed file is" if lost == 1 else f"{lost:,} indexed files are"
    return f"{subject} lost and cannot be found; edgecache status has the remedy"


def describe_unanswered(members: Iterable[str], remedy: str) -> str:
    """Return a warning for a listing that lacks the entries of `members`, or an empty string if there are none."""
    if not (names := sorted(members)):
        return ""
    more = f" and {len(names) - _NAMES_SHOWN_MAX} more" if len(names) > _NAMES_SHOWN_MAX else ""
    shown = ", ".join(names[:_NAMES_SHOWN_MAX])
    warning = f"entries may be missing, because the storage of these members cannot be reached: {shown}{more}"
    return f"{warning}. {remedy}" if remedy else warning
