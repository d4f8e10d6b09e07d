"""Estimates how many hours or days of frames the cache has room for."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ...common.disk_index import count_indexable_entries
from ...common.tasks import spawn
from ...protocol.errors import EdgeCacheError
from ...protocol.labels import FILE_SHARE
from ...protocol.pooling import PRESET_NAMES
from ..support.formatting import format_size
from .watch_status import message_prefix

if TYPE_CHECKING:
    from ...client.client import Client
    from ...protocol.features import Features
    from .watch_config import CameraConfig

# The payload header and the disk's record header. A label also has a note, with up to two float16 embeddings.
_ENTRY_OVERHEAD_BYTES, _LABEL_OVERHEAD_BYTES = 288, 400
_SLOT_PADDING = 1.02
_BYTES_PER_VALUE = {"int8": 1, "float32": 4}
_UNITS = ("days", 86_400), ("hours", 3600), ("minutes", 60)

_log = logging.getLogger(__name__)


class RetentionReport:
    """Prints one estimate for all cameras. It runs in the background, so an unresponsive node delays no frame."""

    def __init__(self, cache: Client, cameras: Sequence[CameraConfig]) -> None:
        self._cache = cache
        live = [camera for camera in cameras if not (os.path.isfile(camera.source) or os.path.isdir(camera.source))]
        self._fps = sum(camera.settings.fps for camera in live)
        self._is_labeled = any(camera.name is not None for camera in live)
        self._task: asyncio.Task[None] | None = None

    def start(self, features: Features) -> None:
        """Make the estimate from the features of a live frame, unless that has been done."""
        if self._task is None and self._fps:
            self._task = spawn(self._print(features))

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _print(self, features: Features) -> None:
        message_prefix.set("")
        with suppress(EdgeCacheError):  # The cameras report a node that is down.
            _log.warning("%s", await describe_retention(self._cache, features, self._fps, is_labeled=self._is_labeled))


async def describe_retention(cache: Client, features: Features, fps: float, *, is_labeled: bool) -> str:
    """Say how long the cluster can store `fps` frames per second like `features`. Raises the errors of `cache`."""
    cluster, urls = await cache.members()
    nodes = list((await cache.stats_of(urls.values())).values()) or [await cache.stats()]
    frame_bytes = estimate_frame_bytes(features.shape, features.codec, is_labeled=is_labeled)
    counts = [count_frames(stats, frame_bytes, entries_per_frame=1 + is_labeled) for stats in nodes]
    copies = cluster.get("ring", {}).get("copies", 1)
    frames = max(*counts, sum(counts) / copies)  # A member with more room than that is a replica of every frame.
    message = (
        f"the cache has room for about {format_period(frames / fps)} of frames at {fps:g} per second and "
        f"{format_size(frame_bytes)} each, or longer if frames are reused. A popular catalog can halve that."
    )
    if features.shape[0] > 1 and (name := features.key.encoder.name) in PRESET_NAMES:
        message += f" For search alone, a node with --encoder '{name}?output=pooled' holds far more."
    return message


def estimate_frame_bytes(shape: tuple[int, int], codec: str, *, is_labeled: bool) -> float:
    """Return the space that one frame's features and labels take on one node."""
    tokens, dim = shape
    features = _ENTRY_OVERHEAD_BYTES + tokens * (dim * _BYTES_PER_VALUE.get(codec, 2) + 4)
    labels = _LABEL_OVERHEAD_BYTES + 2 * dim * min(tokens, 2)
    return _SLOT_PADDING * (features + is_labeled * labels)


def count_frames(stats: Mapping[str, Any], frame_bytes: float, entries_per_frame: int) -> float:
    """Return how many frames fit on the node with these `stats`. Its memory mostly holds copies of its disk."""
    memory_bytes: int = stats.get("given_bytes", stats["capacity_bytes"])
    disk = stats.get("tiers", {}).get("disk", {})
    disk_bytes: float = disk.get("capacity_bytes", 0)
    kept_bytes = disk.get("protected_bytes", 0) + stats.get("states", {}).get("used_bytes", 0)
    disk_bytes -= min(kept_bytes, FILE_SHARE * disk_bytes)  # Frames never displace those.
    indexed = count_indexable_entries(memory_bytes) / entries_per_frame
    return max(memory_bytes / frame_bytes, min(disk_bytes / frame_bytes, indexed))


def format_period(seconds: float) -> str:
    """Format a period in the largest unit of which it has at least two, such as `36 hours`."""
    unit, unit_s = next((pair for pair in _UNITS if seconds >= 2 * pair[1]), ("seconds", 1))
    return f"{seconds / unit_s:,.0f} {unit}"
