"""Decides how much a found encoder may store, and how much time it may lose, while its images do not repeat.

One entry holds the bytes stored since the last repeat and the checksums of the images, so later runs continue with it,
and `edgecache clear` resets it. Copies within one batch are no repeat. Processes that run at the same time each spend
what was left when they started, and the last to save wins.

Once the allowance is spent, lookups get 1% of the model's time and checksums 2.5%. A call whose checksum is known is
always looked up, and so is the first of each process. Calls without a lookup are missing from the summary's counts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

CAPACITY_SHARE: Final = 0.25
CHECKSUMS_MAX: Final = 32_768
# The state is saved when this share of it is new, so that saving costs the same per image however large it grows.
_UNSAVED_SHARE_MAX: Final = 1 / 8


class Allowance:
    """Counts the bytes that were stored since an image last repeated. It knows the images by their checksums."""

    def __init__(self, capacity_bytes: int, stored_bytes: int = 0, checksums: Iterable[int] = ()) -> None:
        self._limit_bytes = int(CAPACITY_SHARE * capacity_bytes)
        self._stored_bytes = stored_bytes
        self._checksums = dict.fromkeys(checksums)  # From the oldest to the newest.
        self._saved_bytes = stored_bytes
        self._unsaved_images = 0
        self._has_entries = bool(self._checksums)  # A model that always bypasses the cache must save nothing.

    @property
    def left_bytes(self) -> int:
        return max(0, self._limit_bytes - self._stored_bytes)

    @property
    def has_changed(self) -> bool:
        return self._has_entries and (self._unsaved_images > 0 or self._stored_bytes != self._saved_bytes)

    @property
    def needs_saving(self) -> bool:
        """Whether too much would be lost if the process were killed now."""
        has_stopped = self._saved_bytes < self._limit_bytes <= self._stored_bytes
        has_many_bytes = abs(self._stored_bytes - self._saved_bytes) > _UNSAVED_SHARE_MAX * self._limit_bytes
        has_many_images = self._unsaved_images > _UNSAVED_SHARE_MAX * len(self._checksums)
        return self._has_entries and (has_stopped or has_many_bytes or has_many_images)

    def has_seen(self, checksums: Collection[int]) -> bool:
        return any(checksum in self._checksums for checksum in checksums)

    def record_images(self, checksums: Collection[int]) -> None:
        """Remember the images of one call, and renew the allowance if an earlier call had any of them."""
        if self.has_seen(checksums):
            self.renew()
        known = len(self._checksums)
        self._checksums.update(dict.fromkeys(checksums))
        self._unsaved_images += len(self._checksums) - known
        if len(self._checksums) > CHECKSUMS_MAX:
            # The lowest checksums are a uniform sample, which reveals a second pass over a data set of any size.
            ordered = list(self._checksums)
            recent = CHECKSUMS_MAX // 4
            self._checksums = dict.fromkeys(sorted(ordered[:-recent])[: CHECKSUMS_MAX // 2] + ordered[-recent:])

    def record_store(self, size_bytes: int) -> None:
        self._stored_bytes += size_bytes
        self._has_entries |= size_bytes > 0

    def renew(self) -> None:
        self._stored_bytes = 0

    def take_snapshot(self) -> tuple[int, list[int]]:
        """Return the arguments with which a later process continues, and count them as saved."""
        self._saved_bytes = self._stored_bytes
        self._unsaved_images = 0
        return self._stored_bytes, list(self._checksums)


class TimeBudget:
    """A token bucket that limits some work to a `share` of the model's time, apart from a burst of `burst_s`."""

    def __init__(self, share: float, burst_s: float = 0.0) -> None:
        self._share = share
        self._burst_s = burst_s
        self._left_s = burst_s

    @property
    def is_spent(self) -> bool:
        return self._left_s < 0

    def record_call(self, model_s: float, work_s: float) -> None:
        self._left_s = min(self._burst_s, self._left_s + self._share * model_s - work_s)
