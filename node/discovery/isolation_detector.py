"""Distinguishes this node being isolated from its peers having failed.

When a node loses its network, all peers become unresponsive together and are soon declared dead, although their entries
still exist. A node therefore considers itself isolated if it receives nothing and several members stopped responding at
the same time. A single unresponsive member is assumed dead, because devices are usually switched off one at a time. So
is a member that refused a connection, because the refusal proves that its machine is reachable.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from .membership import MemberState

if TYPE_CHECKING:
    from .membership import Member, Membership
    from .node_id import NodeId

UNRESPONSIVE_MIN = 2
# Each node probes one member per second and is probed equally often.
CONTACT_TIMEOUT_S = 3.0
# The time that a node needs to find its peers after startup or after the network returns.
REJOIN_GRACE_S = 10.0
# After this long with a working network, assume that the peers were switched off together, as in a shop at night.
ISOLATION_MAX_S = 300.0


class IsolationDetector:
    """Detects isolation from the time of the last received message and the members that refused connections."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._last_message_at = -math.inf
        self._refused_boots: dict[NodeId, str] = {}
        self._offline_at = -math.inf

    def record_message(self, now: float) -> None:
        """Record that a message arrived from any member."""
        self._last_message_at = now

    def record_refusal(self, node: NodeId) -> None:
        """Record that the current boot of `node` refused a connection."""
        if (member := self._membership.get(node)) is not None:
            self._refused_boots[node] = member.boot

    def record_network_state(self, now: float, *, has_network: bool) -> None:
        """Record whether this machine currently has a network that could reach other nodes."""
        if not has_network:
            self._offline_at = now

    def is_offline(self, now: float) -> bool:
        """Return whether this node has no peers and was without a network within the last `REJOIN_GRACE_S`."""
        return not self._membership.in_ring_ids and now - self._offline_at < REJOIN_GRACE_S

    def is_isolated(self, now: float) -> bool:
        """Return whether no member is reachable and several became unresponsive at the same time."""
        if now - self._last_message_at <= CONTACT_TIMEOUT_S or self._membership.known_count < UNRESPONSIVE_MIN:
            return False
        members = self._membership.all()
        self._refused_boots = {peer.id: peer.boot for peer in members if self._refused_boots.get(peer.id) == peer.boot}
        return sum(self._is_unresponsive(now, member) for member in members) >= UNRESPONSIVE_MIN

    def _is_unresponsive(self, now: float, member: Member) -> bool:
        """Return whether `member` was live when the last message arrived and has not refused a connection."""
        if member.id in self._refused_boots:
            return False
        if member.is_in_ring:
            return now - member.since > CONTACT_TIMEOUT_S
        return (
            member.state is MemberState.DEAD
            and member.since > self._last_message_at
            and now - member.since < ISOLATION_MAX_S
        )
