"""Answers with an older encoder's features, converted by a fitted map, until the new encoder has made its own."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

from ...common.tasks import aside
from ...protocol.features import Source
from ..validity.conversions import Conversions, convert
from .found import FoundFeatures

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ..store.tiers import Tiers

IMAGES_MAX = 256
BYTES_MAX = 64 * 1024 * 1024


class StandIns:
    """Converts old features that this node holds, and remembers which images to encode later."""

    def __init__(self, conversions: Conversions, store: Tiers, name: str) -> None:
        self._conversions = conversions
        self._store = store
        self._name = name
        self.renewals = Renewals()

    async def find(self, key: FeatureKey, min_fidelity: float) -> FoundFeatures | None:
        """Features for `key`, converted from old ones in memory or on disk; None without any that are true enough."""
        for old_key, conversion in self._conversions.sources(key, min_fidelity):
            source = Source.MEMORY
            old = self._store.get(old_key.packed)
            if old is None:
                source = Source.DISK
                old = await self._store.get_from_disk(old_key.packed)
            if old is None:
                continue
            # Converting takes some 8 operations a byte, so it counts as a payload 8 times as large.
            made = await aside(old.nbytes * 8, convert, old, conversion)
            if made is not None and made.fidelity >= min_fidelity:
                return FoundFeatures(made, source, self._name, conversion.source)
        return None


class Renewals:
    """Images that were answered with converted old features and wait for the encoder; the oldest go first. Pure.

    After an encoder upgrade, every image would have to be encoded again at once. Instead, the first request for an
    image gets converted features, and the image waits here until the encoder is idle. A second request has it encoded
    at once. So the encoder works on images that are used, and an image used only once delays nobody.
    """

    def __init__(self) -> None:
        self._images: OrderedDict[FeatureKey, bytes] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._images)

    def __contains__(self, key: object) -> bool:
        return key in self._images

    def add(self, key: FeatureKey, image: bytes) -> None:
        """Keep `image`, whose `key` was answered by conversion."""
        self.pop(key)
        if len(image) > BYTES_MAX:
            return
        self._images[key] = image
        self._bytes += len(image)
        while self._bytes > BYTES_MAX or len(self._images) > IMAGES_MAX:
            self.pop(next(iter(self._images)))

    def pop(self, key: FeatureKey) -> bytes | None:
        """Remove the image of `key` and return it; None when there is none."""
        image = self._images.pop(key, None)
        self._bytes -= len(image) if image is not None else 0
        return image

    def take(self) -> tuple[FeatureKey, bytes] | None:
        """Remove and return the key and image to encode next: the latest, as the likeliest to be requested again."""
        if not self._images:
            return None
        key, image = self._images.popitem()
        self._bytes -= len(image)
        return key, image

    def check(self) -> None:
        """Assert that the bookkeeping agrees with itself."""
        assert self._bytes == sum(map(len, self._images.values())) <= BYTES_MAX
        assert len(self._images) <= IMAGES_MAX
