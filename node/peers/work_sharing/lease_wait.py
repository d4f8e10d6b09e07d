"""Decides whether a request waits for another node's encode, or encodes the image itself.

The margins are wide because inference times vary. On a busy device, the medians of identical encoders differ by half,
and one encode can take twice the median. A duplicate encode also slows the other work on its device, which inflates the
estimates and causes more duplicates.
"""

from __future__ import annotations

# A duplicate encode must be expected to finish this many times sooner than the lease holder's.
DUPLICATE_SPEEDUP_MIN = 2.0


def is_duplicate_faster(due_s: float, encode_s: float | None, encoded_s: float = 0.0) -> bool:
    """Return whether to encode locally instead of waiting for features that should arrive in `due_s`.

    Args:
        encode_s: The median local encode time, including the queue, or None if it has not been measured.
        encoded_s: How long the local encode has been running.
    """
    return encode_s is not None and due_s >= DUPLICATE_SPEEDUP_MIN * (encode_s - encoded_s)
