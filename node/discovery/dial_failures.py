"""Recognizes the members that are alive, but that this node cannot connect to.

Other members relay probes, so a device behind Wi-Fi client isolation or a firewall is never declared dead. Without this
state, every lookup would wait for it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...protocol.messages import MEMBERS_MAX

if TYPE_CHECKING:
    from .node_id import NodeId

# After a failed dial, a member counts as unhealthy for this long or until a connection succeeds.
PENALTY_S = 1.0
# Dials must keep failing for this long. A member that has crashed is suspected sooner.
UNREACHABLE_AFTER_S = 4.0
REDIAL_UNREACHABLE_S = 3.0


@dataclass(slots=True)
class _Failures:
    first_at: float
    last_at: float


class DialFailures:
    """Tracks the failed dials since each member's last connection. This class does no I/O."""

    def __init__(self) -> None:
        self.unreachable: dict[NodeId, None] = {}
        """The members that are unreachable from here, as an ordered set."""
        self._failures: dict[NodeId, _Failures] = {}

    def record(self, now: float, node: NodeId, *, is_alive: bool) -> bool:
        """Record a failed dial, and return whether `node` has thereby become unreachable."""
        failures = self._failures.setdefault(node, _Failures(now, now))
        failures.last_at = now
        if len(self._failures) > MEMBERS_MAX:
            self.forget(next(iter(self._failures)))
        if not is_alive:  # The failure detector decides about a suspect.
            failures.first_at = now
        if now - failures.first_at < UNREACHABLE_AFTER_S or node in self.unreachable:
            return False
        self.unreachable[node] = None
        return True

    def forget(self, node: NodeId) -> None:
        """Forget a member that has accepted a connection or has left the ring."""
        self._failures.pop(node, None)
        self.unreachable.pop(node, None)

    def is_failing(self, now: float, node: NodeId) -> bool:
        failures = self._failures.get(node)
        return failures is not None and (node in self.unreachable or now < failures.last_at + PENALTY_S)

    def due(self, now: float) -> list[NodeId]:
        """Return the members to dial again, starting with the one that has waited longest."""
        due = []
        for node, failures in sorted(self._failures.items(), key=lambda item: item[1].last_at):
            if node not in self.unreachable or now >= failures.last_at + REDIAL_UNREACHABLE_S:
                due.append(node)
        return due
