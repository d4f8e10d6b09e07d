"""Describes what a search or a listing left out, in the same words for HTTP, Python and the command line."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable

LIBRARY_NOTICE = (
    "the feature library's entries are not searched, "
    "except those that a device has fetched or indexed with edgecache put --label"
)
_NAMES_SHOWN_MAX = 5


def describe_gaps(
    compared: int,
    unread: int,
    asked: int,
    answered: int,
    opening: Collection[str] = (),
    *,
    encoder: str = "",
    other_weights: str = "",
) -> str:
    """Return a warning for the counters of a partial search, or an empty string if it was complete."""
    gaps = []
    if opening:  # Such a member cannot count its unread images.
        gaps.append(f"{describe_opening(opening)} (retry when edgecache status no longer says so)")
    elif unread:
        gaps.append(
            f"compared with {compared:,} images, but {unread:,} are not indexed or could not be read in time "
            "(retry, and increase --memory if that number does not fall)"
        )
    if answered < asked:
        gaps.append(f"{answered} of {asked} other members responded")
    if other_weights:
        gaps.append(
            f"some labeled images are indexed only under {other_weights} (index them with: "
            f"edgecache put --label --prune --encoder {shlex.quote(encoder)} FOLDER, "
            "or delete that version once no device needs it)"
        )
    return f"the results may be incomplete: {'; '.join(gaps)}" if gaps else ""


def describe_opening(members: Collection[str]) -> str:
    if len(members) == 1:
        return f"the disk of {_list_names(members)} is still opening"
    return f"the disks of {_list_names(members)} are still opening"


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
    warning = f"entries may be missing, because the storage of these members cannot be reached: {_list_names(names)}"
    return f"{warning}. {remedy}" if remedy else warning


def describe_vanished(members: Collection[str]) -> str:
    """Return a notice about the `members` that went without a goodbye, or an empty string if there are none."""
    if not members:
        return ""
    subject, pronoun = ("has", "it has") if len(members) == 1 else ("have", "they have")
    notice = f"{_list_names(members)} {subject} stopped responding, and anything {pronoun} stored since is missing"
    return f"{notice}. If a device is gone for good, forget it with: edgecache retire {shlex.quote(min(members))}"


def _list_names(names: Collection[str]) -> str:
    more = f" and {len(names) - _NAMES_SHOWN_MAX} more" if len(names) > _NAMES_SHOWN_MAX else ""
    return ", ".join(sorted(names)[:_NAMES_SHOWN_MAX]) + more
