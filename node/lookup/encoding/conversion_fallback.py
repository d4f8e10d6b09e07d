"""Serves features converted from an older encoder's until the new encoder has processed the image."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

from ....common.tasks import offload_if_large
from ....protocol.features import Source
from ...validity.conversions import ConversionTable, convert
from ..results import FoundFeatures

if TYPE_CHECKING:
    from ....protocol.keys import FeatureKey
    from ...tiers.tiered_store import TieredStore

IMAGES_MAX = 256
BYTES_MAX = 64 * 1024 * 1024


class ConversionFallback:
    """Converts locally stored features of older encoders, and queues their images for re-encoding."""

    def __init__(self, conversions: ConversionTable, store: TieredStore, name: str) -> None:
        self._conversions = conversions
        self._store = store
        self._name = name
        self.queue = ReencodeQueue()

    async def find(self, key: FeatureKey, min_fidelity: float) -> FoundFeatures | None:
        """Return features for `key` converted from a local entry, or None if none has `min_fidelity`."""
        for old_key, conversion in self._conversions.sources(key, min_fidelity):
            source = Source.MEMORY
            old = self._store.get(old_key.packed)
            if old is None:
                source = Source.DISK
                old = await self._store.get_from_disk(old_key.packed)
            if old is None:
                continue
            # Conversion takes about 8 operations per byte, so it counts as a payload 8 times as large.
            converted = await offload_if_large(old.nbytes * 8, convert, old, conversion)
            if converted is not None and converted.fidelity >= min_fidelity:
                return FoundFeatures(converted, source, self._name, conversion.source)
        return None


class ReencodeQueue:
    """A bounded queue of images that were served by conversion. When it is full, the oldest is dropped.

    This avoids re-encoding everything immediately after an encoder upgrade. The first request for an image gets
    converted features, and the image waits here until the encoder is idle. A second request encodes it immediately. The
    encoder therefore prioritizes images that are reused, and one-off images cause no delay.
    """

    def __init__(self) -> None:
        self._images: OrderedDict[FeatureKey, bytes] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._images)

    def __contains__(self, key: object) -> bool:
        return key in self._images

    def add(self, key: FeatureKey, image: bytes) -> None:
        """Queue `image` for re-encoding, unless it alone exceeds the size limit."""
        self.pop(key)
        if len(image) > BYTES_MAX:
            return
        self._images[key] = image
        self._bytes += len(image)
        while self._bytes > BYTES_MAX or len(self._images) > IMAGES_MAX:
            self.pop(next(iter(self._images)))

    def pop(self, key: FeatureKey) -> bytes | None:
        """Remove and return the image of `key`, or return None if it is not queued."""
        image = self._images.pop(key, None)
        self._bytes -= len(image) if image is not None else 0
        return image

    def pop_newest(self) -> tuple[FeatureKey, bytes] | None:
        """Remove and return the newest key and image, which are the most likely to be requested again, or None."""
        if not self._images:
            return None
        key, image = self._images.popitem()
        self._bytes -= len(image)
        return key, image

    def check(self) -> None:
        """Assert the queue's invariants."""
        assert self._bytes == sum(map(len, self._images.values())) <= BYTES_MAX
        assert len(self._images) <= IMAGES_MAX
