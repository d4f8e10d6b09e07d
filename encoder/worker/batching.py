"""Adaptive batching and scheduling for the encoder. This module does no I/O.

Only custom encoders take batches, which let them fill a GPU. The built-in ones take single images, side by side.

All images in a batch complete together, so a larger batch delays its first image. The batch size therefore adapts to a
latency target: B ← B · target / observed, as in Clipper (Crankshaw et al., 2017, section 4.3). Each step at most
halves or doubles the size.

A 60-megapixel photograph takes half a second to decode and a thumbnail takes a millisecond, so images are bucketed by
size. Buckets are scheduled by highest response ratio next, (wait + service time) / service time (Brinch Hansen, 1971).
This favors short jobs, avoids starvation and needs no tuning.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass, field
from typing import Generic, TypeVar

BUCKETS_BYTES = (64 << 10, 512 << 10, 4 << 20)
"""Upper bounds of the buckets for thumbnails, web images and photographs. A final bucket holds larger files."""
INITIAL_ESTIMATE_S = 0.05
"""The assumed time per image until a bucket has its first measurement."""
_RESIZE_FACTOR_MAX = 2.0  # The largest factor by which one batch, which may be an outlier, can change the batch size.
_EWMA_WEIGHT = 0.3  # The weight of the latest batch in the moving average of the time per image.

Item = TypeVar("Item")


@dataclass(slots=True)
class _QueueEntry(Generic[Item]):
    item: Item
    nbytes: int
    enqueued_at: float


@dataclass(slots=True)
class _Bucket(Generic[Item]):
    size: float
    """The batch size. It is a float so that it can grow by less than one image."""
    per_image_s: float = INITIAL_ESTIMATE_S
    waiting: deque[_QueueEntry[Item]] = field(default_factory=deque)


class Batcher(Generic[Item]):
    """Queues images by file size and forms batches that meet a latency target."""

    def __init__(self, *, target_s: float, images_max: int, bytes_max: int) -> None:
        """Aim for `target_s` per batch, with at most `images_max` images and `bytes_max` bytes in each."""
        self._target_s, self._images_max, self._bytes_max = target_s, images_max, bytes_max
        self._buckets: list[_Bucket[Item]] = [_Bucket(float(images_max)) for _ in range(len(BUCKETS_BYTES) + 1)]
        self._bucket_of: dict[Item, int] = {}
        self.waiting_bytes = 0
        self.concurrency = 1
        """The images of a running batch and of the next one, or 1 if the encoder is too slow for batches."""

    def __len__(self) -> int:
        return len(self._bucket_of)

    def add(self, now: float, item: Item, nbytes: int) -> None:
        """Enqueue `item`, which represents an image file of `nbytes` bytes."""
        index = bisect_left(BUCKETS_BYTES, nbytes)
        self._buckets[index].waiting.append(_QueueEntry(item, nbytes, now))
        self._bucket_of[item] = index
        self.waiting_bytes += nbytes

    def remove(self, item: Item) -> None:
        """Remove `item` if it is still queued, for example because its request was canceled."""
        if (index := self._bucket_of.get(item)) is not None:
            waiting = self._buckets[index].waiting
            self._dequeue(next(entry for entry in waiting if entry.item == item), index)

    def clear(self) -> list[Item]:
        """Remove and return all queued items in arrival order."""
        entries = [entry for bucket in self._buckets for entry in bucket.waiting]
        for entry in entries:
            self.remove(entry.item)
        return [entry.item for entry in sorted(entries, key=lambda entry: entry.enqueued_at)]

    def take(self, now: float, *, is_single: bool = False) -> list[Item]:
        """Remove and return the next batch, or with `is_single` one image. It is empty if nothing is queued."""
        filled = [index for index, bucket in enumerate(self._buckets) if bucket.waiting]
        if not filled:
            return []
        index = max(filled, key=lambda index: (self._compute_response_ratio(now, self._buckets[index]), -index))
        bucket, nbytes = self._buckets[index], 0
        chosen: list[Item] = []
        size = 1 if is_single else max(1, int(bucket.size))
        while bucket.waiting and len(chosen) < size:
            entry = bucket.waiting[0]
            nbytes += entry.nbytes
            if chosen and nbytes > self._bytes_max:
                break
            self._dequeue(entry, index)
            chosen.append(entry.item)
        return chosen

    def record_latency(self, seconds: float, images: int, nbytes: int) -> None:
        """Adapt to a batch from `take`, given its duration, its image count and the size of any one of its files."""
        bucket = self._buckets[bisect_left(BUCKETS_BYTES, nbytes)]
        bucket.per_image_s += _EWMA_WEIGHT * (seconds / images - bucket.per_image_s)
        full_s = max(seconds / images * bucket.size, 1e-9)  # Extrapolate to a full batch.
        bucket.size *= min(_RESIZE_FACTOR_MAX, max(1 / _RESIZE_FACTOR_MAX, self._target_s / full_s))
        bucket.size = min(float(self._images_max), max(1.0, bucket.size))
        self.concurrency = 1 if seconds / images > self._target_s else 2 * int(bucket.size)

    def _compute_response_ratio(self, now: float, bucket: _Bucket[Item]) -> float:
        """Return (wait + service time) / service time for the bucket's oldest image."""
        service_s = max(bucket.per_image_s, 1e-9)
        return (now - bucket.waiting[0].enqueued_at + service_s) / service_s

    def _dequeue(self, entry: _QueueEntry[Item], index: int) -> None:
        self._buckets[index].waiting.remove(entry)
        del self._bucket_of[entry.item]
        self.waiting_bytes -= entry.nbytes
