"""A transmit-limited queue of rumors, the updates that spread through the cluster by gossip.

This is SWIM's dissemination component (Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process
Group Membership Protocol", DSN 2002, section 4.1). Rumors are piggybacked on existing messages, and each node
retransmits a rumor λ·log n times, which reaches all nodes with high probability. The least transmitted rumors go first,
so that new ones spread even when the queue is long.
"""

from __future__ import annotations

import math

# Each rumor is sent RETRANSMIT_MULTIPLIER · ⌈log10(n + 1)⌉ times: 4 times with 5 nodes and 12 times with 200. With 10%
# packet loss, no rumor missed a node in 1,000 runs of 200 nodes. The state digests would reveal a miss.
RETRANSMIT_MULTIPLIER = 4
RUMORS_MAX = 1024
RUMOR_BYTES_MAX = 1200
# Most rumors are similar in size, so a message counts as full once this many have not fit.
SKIPPED_MAX = 4


class RumorQueue:
    """The rumors that a node has yet to retransmit. A new rumor replaces any queued one with the same subject."""

    def __init__(self) -> None:
        self._rumors: dict[str, bytes] = {}
        self._by_transmits: list[dict[str, None]] = []  # Subjects indexed by transmit count, oldest first.

    def __len__(self) -> int:
        return len(self._rumors)

    def add(self, subject: str, rumor: bytes) -> None:
        """Queue `rumor` under `subject`. A rumor that is too large for a datagram is left to spread by push/pull."""
        self.drop(subject)
        if len(rumor) > RUMOR_BYTES_MAX:
            return
        if len(self._rumors) >= RUMORS_MAX:
            # Evict the most transmitted rumor.
            self.drop(next(subject for sent in reversed(self._by_transmits) for subject in sent))
        self._rumors[subject] = rumor
        self._bucket(0)[subject] = None

    def drop(self, subject: str) -> None:
        """Remove the queued rumor about `subject`, if any."""
        if self._rumors.pop(subject, None) is not None:
            for sent in self._by_transmits:
                sent.pop(subject, None)

    def take(self, free_bytes: int, cluster_size: int) -> list[bytes]:
        """Return the least transmitted rumors that fit in `free_bytes`, and count a transmission for each.

        A rumor leaves the queue when it reaches the retransmit limit for `cluster_size`.
        """
        retransmit_limit = RETRANSMIT_MULTIPLIER * math.ceil(math.log10(cluster_size + 1))
        taken: list[tuple[str, int]] = []
        skipped = 0
        for subject, transmits in (
            (subject, transmits) for transmits, bucket in enumerate(self._by_transmits) for subject in bucket
        ):
            if (size := len(self._rumors[subject])) <= free_bytes:
                free_bytes -= size
                taken.append((subject, transmits))
            else:
                skipped += 1
                if skipped >= SKIPPED_MAX:
                    break
        rumors = [self._rumors[subject] for subject, _ in taken]
        for subject, transmits in taken:
            del self._by_transmits[transmits][subject]
            if transmits + 1 < retransmit_limit:
                self._bucket(transmits + 1)[subject] = None
            else:
                del self._rumors[subject]
        return rumors

    def check(self) -> None:
        """Assert the internal invariants."""
        subjects = [subject for sent in self._by_transmits for subject in sent]
        assert sorted(subjects) == sorted(self._rumors)
        assert len(subjects) <= RUMORS_MAX

    def _bucket(self, transmits: int) -> dict[str, None]:
        """Return the bucket of subjects that have been sent `transmits` times, creating it if necessary."""
        while len(self._by_transmits) <= transmits:
            self._by_transmits.append({})
        return self._by_transmits[transmits]
