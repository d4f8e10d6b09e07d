"""What a node needs from an encoder. `EncoderWorker` and the simulator's encoders implement these."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from ..lookup.encoding.encoder_queue import Encoder

if TYPE_CHECKING:
    from ...common.model_source import ModelSource
    from ...protocol.keys import EncoderIdentity


class EncoderDescription(Protocol):
    @property
    def identity(self) -> EncoderIdentity: ...

    @property
    def shape(self) -> tuple[int, int]: ...


class LocalEncoder(Encoder, Protocol):
    """An encoder that this node runs."""

    @property
    def spec(self) -> str:
        """The value of `--encoder`, which labels the encoder even if it has never loaded."""

    @property
    def source(self) -> ModelSource:
        """What is certain about the model before it has loaded."""

    @property
    def known(self) -> EncoderDescription | None:
        """The encoder's identity and output shape, or None if the model must be loaded to determine them."""

    @property
    def status(self) -> dict[str, str]:
        """The fields of `api.EncoderStatus`."""

    async def start(self) -> None:
        """Start loading the model in the background."""

    async def describe(self) -> EncoderDescription:
        """Wait for and return the encoder's identity and output shape. Raises `EncoderUnavailable` on failure."""

    async def close(self) -> None:
        """Shut down the encoder."""


class SecondaryEncoder(LocalEncoder, Protocol):
    """An encoder besides the default one. It loads when needed and can be unloaded."""

    @property
    def idle_for_s(self) -> float:
        """How long the model has been loaded without work, or 0 if it is busy or not loaded."""

    def unload(self) -> None:
        """Release the model's memory until its next image, unless it is busy."""
