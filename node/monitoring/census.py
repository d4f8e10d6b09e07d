"""Counts distinct entries by encoder, on one node and across a cluster. This module does no I/O.

Nodes cannot exchange millions of keys, so each reports its totals and a sample: the entries with the smallest hashes
(a bottom-k sketch). Every node hashes alike, so below the lowest cutoff the samples contain every replica of every
sampled entry. The share of distinct entries among them scales the sum of the totals. The result is exact if no sample
was cut off, or if all entries have the same number of replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.monitoring import SAMPLES_MAX, Contents
from ...protocol.probes import PROBE_DIGESTS
from ..tiers.tier import to_words

if TYPE_CHECKING:
    from ..tiers.tier import EntrySizes

# Encoders share this many samples, so that a report stays small, but each gets at least `SAMPLES_MIN`.
SAMPLES_PER_REPORT, SAMPLES_MIN = 4 * SAMPLES_MAX, 64
SAMPLE = np.dtype([("hash", "<u8"), ("size", "<u4")])
_HASH_MAX = np.uint64(2**64 - 1)


def _mix(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    values = values * np.uint64(0x9E3779B97F4A7C15)
    values ^= values >> np.uint64(32)
    return values


def _hash_digests(digests: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return a uniform hash of each row of `digests` (count, 4), since user-supplied digests may not be uniform.

    Members compare these hashes, so the function must not change between releases.
    """
    hashes = _mix(digests[:, 0])
    for column in range(1, digests.shape[1]):
        hashes = _mix(hashes ^ digests[:, column])
    return hashes


_PROBES = _hash_digests(to_words(b"".join(PROBE_DIGESTS)))


@dataclass(slots=True)
class _Tally:
    entries: int = 0
    nbytes: int = 0
    in_memory: int = 0
    on_disk: int = 0
    hashes: NDArray[np.uint64] = field(default_factory=lambda: np.empty(0, np.uint64))
    sizes: NDArray[np.uint32] = field(default_factory=lambda: np.empty(0, np.uint32))

    def add(self, hashes: NDArray[np.uint64], sizes: NDArray[np.uint32]) -> None:
        self.entries += len(hashes)
        self.nbytes += int(sizes.sum(dtype=np.uint64))
        is_low = hashes <= (self.hashes[-1] if len(self.hashes) == SAMPLES_MAX else _HASH_MAX)
        if is_low.any():
            hashes, sizes = np.append(self.hashes, hashes[is_low]), np.append(self.sizes, sizes[is_low])
            lowest = hashes.argsort()[:SAMPLES_MAX]
            self.hashes, self.sizes = hashes[lowest], sizes[lowest]

    def summarize(self, samples_max: int) -> Contents:
        sample = np.empty(min(len(self.hashes), samples_max), SAMPLE)
        sample["hash"], sample["size"] = self.hashes[:samples_max], self.sizes[:samples_max]
        return Contents(self.entries, self.nbytes, self.in_memory, self.on_disk, sample.tobytes())


class Census:
    """Adds up one node's entries, except the test patterns of video streams."""

    def __init__(self, name_of: Callable[[bytes], str | None]) -> None:
        """`name_of` returns the name under which an encoder digest is counted, or None to leave it out."""
        self._name_of = name_of
        self._tallies: dict[str, _Tally] = {}

    def add(self, batch: EntrySizes, *, in_memory: bool, is_copy: bool = False) -> None:
        """Count entries in memory or on disk. `is_copy` marks those that the other tier contributes to the totals."""
        if (name := self._name_of(batch.encoder)) is None:
            return
        hashes = _hash_digests(batch.digests)
        is_counted = np.logical_and.reduce([hashes != probe for probe in _PROBES])
        if not (count := int(is_counted.sum())):
            return
        if (tally := self._tallies.get(name)) is None:
            tally = self._tallies[name] = _Tally()
        if in_memory:
            tally.in_memory += count
        else:
            tally.on_disk += count
        if not is_copy:
            tally.add(_mix(_mix(hashes[is_counted] ^ to_words(batch.encoder)[0, 0])), batch.sizes[is_counted])

    def result(self) -> dict[str, Contents]:
        samples_max = max(SAMPLES_MIN, SAMPLES_PER_REPORT // max(1, len(self._tallies)))
        return {name: tally.summarize(samples_max) for name, tally in self._tallies.items()}


class DistinctEntries(NamedTuple):
    entries: int
    nbytes: int
    is_estimate: bool
    single_copies: int
    """The number of entries that only one node has."""


def count_distinct(nodes: Sequence[Contents]) -> DistinctEntries:
    """Return the number and size of one encoder's entries on `nodes`, counting replicas once."""
    nodes = [node for node in nodes if node.entries]
    entries, nbytes = sum(node.entries for node in nodes), sum(node.nbytes for node in nodes)
    if len(nodes) < 2:
        return DistinctEntries(entries, nbytes, is_estimate=False, single_copies=entries)
    samples = [np.frombuffer(node.sample, SAMPLE, len(node.sample) // SAMPLE.itemsize) for node in nodes]
    partial = [sample for sample, node in zip(samples, nodes, strict=True) if len(sample) < node.entries]
    copies = np.concatenate(samples)
    if partial:
        copies = copies[copies["hash"] <= min(sample["hash"].max(initial=0) for sample in partial)]
    _, first, counts = np.unique(copies["hash"], return_index=True, return_counts=True)
    distinct = copies[first]
    entries = round(entries * len(distinct) / max(1, len(copies)))
    nbytes = round(nbytes * int(distinct["size"].sum()) / max(1, int(copies["size"].sum())))
    # The cluster has at least what its fullest member has.
    entries, nbytes = max(entries, *(node.entries for node in nodes)), max(nbytes, *(node.nbytes for node in nodes))
    single_copies = round(entries * int((counts == 1).sum()) / max(1, len(distinct)))
    return DistinctEntries(entries, nbytes, bool(partial), single_copies)
