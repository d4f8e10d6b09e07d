"""Distinguishes strangers from members whose key is being changed, so that the log names only strangers. Pure.

The owner copies a changed key to one device after another (`edgecache key rotate`). Meanwhile, a node with two keys
tries both on a node that has only one: a handshake fails and a second one follows at once, and one of two datagrams
does not open. So the node delays the log line of a refusal until it knows what followed.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .base import Address

# The second handshake follows after a round trip and the time that a slow device takes to sign: well below a second.
DOUBT_S = 2.0
DOUBTS_MAX = 64  # beyond, the oldest are counted but not logged
MEMBERS_MAX = 512


class Doubts:
    """Refusals that may come from members, for `DOUBT_S` each."""

    def __init__(self) -> None:
        self._doubts: deque[tuple[float, Address, str]] = deque(maxlen=DOUBTS_MAX)  # port 0: a handshake
        self._heard_at: OrderedDict[Address, float] = OrderedDict()

    @property
    def are_left(self) -> bool:
        """Whether to call `strangers` again."""
        return bool(self._doubts)

    def hung_up(self, now: float, host: str, reason: str) -> None:
        """Note that a handshake with `host` failed, perhaps only with the first of its keys."""
        self._doubts.append((now, (host, 0), reason))

    def shook_hands(self, host: str) -> None:
        """Note that a handshake with `host` succeeded: this explains one that failed before."""
        explained = next((doubt for doubt in reversed(self._doubts) if doubt[1] == (host, 0)), None)
        if explained is not None:
            self._doubts.remove(explained)

    def did_not_open(self, now: float, sender: Address, reason: str) -> None:
        """Note that a datagram of `sender` did not open."""
        self._doubts.append((now, sender, reason))

    def opened(self, now: float, sender: Address) -> None:
        """Note that a datagram of `sender` opened: this explains all others of that time."""
        self._heard_at[sender] = now
        self._heard_at.move_to_end(sender)
        if len(self._heard_at) > MEMBERS_MAX:
            self._heard_at.popitem(last=False)

    def strangers(self, now: float) -> list[tuple[str, str]]:
        """The host and reason of each refusal that nothing has explained in time."""
        unexplained = []
        while self._doubts and self._doubts[0][0] <= now - DOUBT_S:
            refused_at, sender, reason = self._doubts.popleft()
            if self._heard_at.get(sender, -math.inf) < refused_at - DOUBT_S:
                unexplained.append((sender[0], reason))
        return unexplained
