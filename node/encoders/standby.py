"""The encoder of a node that was started without one. It runs only if the cluster has no model of its own."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...protocol.phases import Phase, describe_phase

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from .interface import EncoderDescription, LocalEncoder


class StandbyEncoder:
    """Hides a `LocalEncoder` until `activate`, so that the node neither announces nor downloads it."""

    def __init__(self, encoder: LocalEncoder) -> None:
        """The identity of `encoder` must be known without loading it, as that of a preset is."""
        assert encoder.known is not None
        self.identity = encoder.known.identity
        self.spec = encoder.spec
        self.source = encoder.source
        self.is_active = False
        self._encoder = encoder

    def activate(self) -> None:
        self.is_active = True

    @property
    def known(self) -> EncoderDescription | None:
        return self._encoder.known if self.is_active else None

    @property
    def status(self) -> dict[str, str]:
        if self.is_active:
            return self._encoder.status
        details = f"{self.identity.name} starts on the first image if no member runs a model"
        return describe_phase(Phase.STANDBY, details) | {"runtime": "", "device": ""}

    @property
    def lanes(self) -> int:
        return self._encoder.lanes

    @property
    def is_finishing(self) -> bool:
        return self._encoder.is_finishing

    async def start(self) -> None:
        await self._encoder.start()

    async def describe(self) -> EncoderDescription:
        return await self._encoder.describe()

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        return await self._encoder.encode(image)

    async def close(self) -> None:
        await self._encoder.close()
