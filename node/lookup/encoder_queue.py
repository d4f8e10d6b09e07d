"""Tracks the work and the speed of one local encoder, so that a slow or hung model does not hold up the others."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from ...protocol.texts import is_text

if TYPE_CHECKING:
    from collections.abc import Callable

    import numpy as np
    from numpy.typing import NDArray

    from ..peers.cost_model import CostModel


class Encoder(Protocol):
    """A local encoder, which runs outside the event loop."""

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Return the features of `image` with shape (tokens, dim). Cancellation stops the encoder if possible.

        Raises `ImageError` for an invalid image, or `EncoderUnavailable` if the encoder cannot run now.
        """

    @property
    def is_finishing(self) -> bool:
        """Whether a canceled encode is still running and would delay the next one."""


class EncoderQueue:
    """Counts the images in flight to an encoder, and records their encode times in `costs`."""

    def __init__(self, encoder: Encoder, costs: CostModel, now: Callable[[], float]) -> None:
        self.costs = costs
        self._encoder = encoder
        self._now = now
        self._encoding = 0
        self._encoding_for_users = 0
        self._local_idle = asyncio.Event()  # Set while no image from a local client is being encoded.
        self._local_idle.set()

    @property
    def depth(self) -> int:
        """The number of images that the encoder must finish before a new one, including a canceled one."""
        return self._encoding or int(self._encoder.is_finishing)

    async def encode(self, image: bytes, *, is_local: bool) -> NDArray[np.float32]:
        """Return the features of `image`, or raise as `Encoder.encode` does. `is_local` marks a local client's."""
        began, depth = self._now(), self.depth
        self._count(1, is_local)
        try:
            features = await self._encoder.encode(image)
        finally:
            self._count(-1, is_local)
        if not is_text(image):  # Texts encode much faster and would skew the estimate for images.
            self.costs.record_encode(self._now() - began, depth)
        return features

    async def wait_for_local_encodes(self) -> None:
        """Wait until no image from a local client is being encoded."""
        await self._local_idle.wait()

    def _count(self, delta: int, is_local: bool) -> None:
        self._encoding += delta
        self._encoding_for_users += delta * is_local
        if self._encoding_for_users:
            self._local_idle.clear()
        else:
            self._local_idle.set()
