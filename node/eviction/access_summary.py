"""Aggregates buffered accesses with numpy, which keeps the cost of each access low."""

from __future__ import annotations

from array import array
from typing import NamedTuple

import numpy as np

from .reuse_predictor import Bins, Floats, Ints, quarter_octaves
from .slots import SLOT_BITS, SLOT_MASK


class AccessSummary(NamedTuple):
    """A batch of accesses aggregated into one row per entry."""

    slots: Ints
    counts: Ints
    gaps: tuple[Bins, Bins, Bins]
    """The last three gaps in quarter octaves, newest first. Gaps beyond an entry's `counts` are undefined."""
    weight: Floats
    """The decayed sum of the entry's accesses in this batch, in which the last access has weight 1."""
    decay: Floats
    """The factor by which the entry's previous access rate has decayed."""


def summarize_accesses(pending: array[int], decay_ticks: float) -> AccessSummary:
    """Aggregate accesses by slot. Each is packed as `gap << SLOT_BITS | slot`, in time order within its slot.

    An access that is `decay_ticks` old has weight 1/e.
    """
    items = np.frombuffer(pending, np.uint64)
    slots = (items & np.uint64(SLOT_MASK)).astype(np.int64)
    order = np.argsort(slots, kind="stable")
    slots, gaps = slots[order], (items >> np.uint64(SLOT_BITS)).astype(np.int64)[order]
    ends = np.flatnonzero(np.append(slots[1:] != slots[:-1], True))
    starts = np.append(0, ends[:-1] + 1)
    codes, times = quarter_octaves(gaps), np.cumsum(gaps)
    counts, end_times = ends - starts + 1, times[ends]
    weight = np.add.reduceat(np.exp((times - np.repeat(end_times, counts)) / decay_ticks), starts)
    decay = np.exp((times[starts] - gaps[starts] - end_times) / decay_ticks)
    return AccessSummary(slots[ends], counts, (codes[ends], codes[ends - 1], codes[ends - 2]), weight, decay)


def buffer_accesses(pending: array[int], slots: Ints, last: array[int], now: int) -> None:
    """Append packed accesses to `pending`, one per tick after `now`, and update the access times in `last`."""
    order = np.argsort(slots, kind="stable")  # Group the accesses by entry.
    slots, times = slots[order], order + (now + 1)
    last_accesses = np.frombuffer(last, np.uint32)
    before = last_accesses[slots].astype(np.int64)
    is_repeat = slots[1:] == slots[:-1]
    before[1:][is_repeat] = times[:-1][is_repeat]
    last_accesses[slots] = times  # For a repeated slot, the last assignment wins.
    pending.frombytes(((times - before).astype(np.uint64) << np.uint64(SLOT_BITS) | slots.astype(np.uint64)).tobytes())
