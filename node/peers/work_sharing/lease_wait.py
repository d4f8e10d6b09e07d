"""Decides how long a request waits for another node's encode before it encodes the image itself.

The margins are wide because inference times vary. On a busy device, the medians of identical encoders differ by half,
and one encode can take twice the median. A duplicate encode also slows the other work on its device, which inflates the
estimates and causes more duplicates.
"""

from __future__ import annotations

from ....protocol.messages import LEASE_FACTOR
from ..cost_model import ENCODE_DEFAULT_S

# A duplicate encode must be expected to finish this many times sooner than the lease holder's.
DUPLICATE_SPEEDUP_MIN = 2.0


def is_duplicate_faster(due_s: float, encode_s: float | None, encoded_s: float) -> bool:
    """Return whether a local encode would finish much sooner than the holder's. See `lease_wait_s`."""
    return encode_s is not None and due_s > DUPLICATE_SPEEDUP_MIN * (encode_s - encoded_s)


def lease_wait_s(due_s: float, encode_s: float | None, *, elapsed_s: float, encoded_s: float = 0.0) -> float:
    """Return how long to wait for features that should arrive in `due_s`, or 0 to encode them locally.

    A request waits no longer in total than its own lease would have lasted.

    Args:
        encode_s: The median local encode time, including the queue, or None if it has not been measured.
        elapsed_s: The age of the request.
        encoded_s: How long the local encode has been running.
    """
    if is_duplicate_faster(due_s, encode_s, encoded_s):
        return 0.0
    wait_s = (ENCODE_DEFAULT_S if encode_s is None else LEASE_FACTOR * encode_s) - elapsed_s
    return wait_s if due_s <= wait_s else 0.0
