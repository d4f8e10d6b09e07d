"""Keeps the authentication failures that a key rotation causes out of the log.

After `edgecache key rotate`, the operator updates one device at a time. A node with two keys tries both on a node that
has only one, so a failed handshake is immediately followed by a successful one, and one of every two datagrams cannot
be decrypted. Failures are therefore logged only if the same sender does not authenticate within a grace period.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING

from ..bounded_dict import BoundedDict

if TYPE_CHECKING:
    from .base import Address

# The second handshake follows after a round trip and a signature, which take well under a second even on a slow device.
GRACE_PERIOD_S = 2.0
PENDING_MAX = 64  # Beyond this limit, the oldest failures are counted but not logged.
MEMBERS_MAX = 512


class AuthFailureFilter:
    """Holds back each authentication failure for `GRACE_PERIOD_S` in case its sender turns out to be a member."""

    def __init__(self) -> None:
        self._pending: deque[tuple[float, Address, str]] = deque(maxlen=PENDING_MAX)  # Port 0 marks a handshake.
        self._authenticated_at: BoundedDict[Address, float] = BoundedDict(MEMBERS_MAX)

    @property
    def has_pending(self) -> bool:
        """Whether any failures remain for a later call to `pop_unexplained`."""
        return bool(self._pending)

    def record_handshake_failure(self, now: float, host: str, reason: str) -> None:
        """Record a failed handshake with `host`, which may still retry with its other key."""
        self._pending.append((now, (host, 0), reason))

    def record_handshake_success(self, host: str) -> None:
        """Record a successful handshake with `host`, which cancels its most recent failed one."""
        explained = next((failure for failure in reversed(self._pending) if failure[1] == (host, 0)), None)
        if explained is not None:
            self._pending.remove(explained)

    def record_datagram_failure(self, now: float, sender: Address, reason: str) -> None:
        """Record that a datagram from `sender` could not be decrypted."""
        self._pending.append((now, sender, reason))

    def record_datagram_success(self, now: float, sender: Address) -> None:
        """Record an authentic datagram from `sender`, which cancels its failures within the grace period."""
        self._authenticated_at.renew(sender, now)

    def pop_unexplained(self, now: float) -> list[tuple[str, str]]:
        """Remove the failures whose grace period has ended, and return (host, reason) for those to be logged."""
        unexplained = []
        while self._pending and self._pending[0][0] <= now - GRACE_PERIOD_S:
            refused_at, sender, reason = self._pending.popleft()
            if self._authenticated_at.get(sender, -math.inf) < refused_at - GRACE_PERIOD_S:
                unexplained.append((sender[0], reason))
        return unexplained
