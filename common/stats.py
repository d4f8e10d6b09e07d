"""A node's counters since its start."""

from __future__ import annotations

from dataclasses import dataclass, field

from ..protocol.features import Source


@dataclass(slots=True)
class Stats:
    """Counters; they only grow."""

    requests: int = 0
    """Requests for features, one per key."""
    hits: dict[Source, int] = field(
        default_factory=lambda: dict.fromkeys((Source.MEMORY, Source.DISK, Source.PEER, Source.CLOUD), 0)
    )
    """Requests answered, by the tier that had the features."""
    misses: int = 0
    """Requests that no tier could answer, encoded afterwards or not."""
    encodes: int = 0
    """Images that the local encoder encoded."""
    encode_failures: int = 0
    converted: int = 0
    """Requests answered by converting old features."""
    coalesced: int = 0
    """Requests that joined an equal one under way."""
    delegated_out: int = 0
    """Images that this node delegated, and for which another member returned features."""
    delegated_in: int = 0
    """Images that other members delegated to this node, and for which it returned features."""
    puts: int = 0
    """Features that users stored."""
    moved: int = 0
    """Features copied to new holders after a change of members."""
    bytes_in: int = 0
    """Payload bytes received from peers."""
    bytes_out: int = 0
    """Payload bytes sent to peers."""
    rejected_payloads: int = 0
    """Payloads from peers that failed a check."""
    protocol_errors: int = 0
    """Peer connections closed because the peer broke the protocol."""
    refused_handshakes: int = 0
    """Peer connections closed at the handshake: another cluster, key, protocol or node."""
    refused_datagrams: int = 0
    """Datagrams not sealed with the cluster key."""

    def hit_ratios(self) -> dict[str, float | None]:
        """The share of finished requests that each tier answered; None before the first."""
        answered = sum(self.hits.values()) + self.misses
        return {str(source): count / answered if answered else None for source, count in self.hits.items()}

    def hit_ratio(self) -> float | None:
        """The share of finished requests that any tier answered; None before the first."""
        hits = sum(self.hits.values())
        return hits / (hits + self.misses) if hits + self.misses else None
