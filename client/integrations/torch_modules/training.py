"""Keeps a training run from filling the cluster's cache with results that nobody will read."""

from __future__ import annotations

from typing import Final

UNREAD_BYTES_MAX: Final = 2**30
# Fewer changes are ordinary for a model that is being set up: it is tried, converted, pruned and tried again.
WASTED_VERSIONS_MAX: Final = 3
# Weights that last this many calls are worth caching. Gradient accumulation rarely takes more for one update.
STEADY_CALLS: Final = 128

NEVER_REPEATS: Final = (
    "1 GiB was stored in training mode without a hit, so nothing more is stored until the next hit; "
    "images with random augmentation never hit"
)
KEEPS_CHANGING: Final = "the model's weights keep changing; caching resumes when they stop"


class StoreBudget:
    """Limits the bytes that are stored between two hits, because randomly augmented images never recur."""

    def __init__(self) -> None:
        self._unread_bytes = 0

    @property
    def is_spent(self) -> bool:
        return self._unread_bytes >= UNREAD_BYTES_MAX

    def record_store(self, size_bytes: int) -> None:
        self._unread_bytes += size_bytes

    def record_hit(self) -> None:
        self._unread_bytes = 0


class WeightChurn:
    """Detects weights that are replaced before any of their results is reused, as a moving-average teacher's are."""

    def __init__(self) -> None:
        self._checksum: object = None
        self._calls = 0
        self._previous_calls = 0
        self._has_hit = False
        self._wasted_versions = 0

    @property
    def keeps_changing(self) -> bool:
        """Whether to bypass the cache. That ends once the weights have lasted twice as long as the previous ones."""
        return self._wasted_versions >= WASTED_VERSIONS_MAX and self._calls <= 2 * self._previous_calls

    def record_call(self, checksum: object) -> None:
        if checksum != self._checksum:
            is_wasted = not self._has_hit and 0 < self._calls < STEADY_CALLS
            self._wasted_versions = self._wasted_versions + 1 if is_wasted else 0
            self._previous_calls = self._calls
            self._checksum, self._calls, self._has_hit = checksum, 0, False
        self._calls += 1

    def record_hit(self) -> None:
        self._has_hit = True
