"""Wraps the node's encoder to measure its speed and notice its failures."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from ...protocol.errors import DeadlyImage, EncoderUnavailable
from ...protocol.texts import is_text
from .health import EncoderHealth

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...protocol.monitoring import Issue
    from ..settings import LocalEncoder
    from .inference_times import InferenceTimes


class WatchedEncoder:
    """A `lookup.Encoder` that records the outcome of each image."""

    def __init__(self, encoder: LocalEncoder, times: InferenceTimes) -> None:
        self.total_s = 0.0
        """The duration of all successful encodes, including their time in the queue."""
        self._encoder = encoder
        self._times = times
        self._health = EncoderHealth()
        self._deadly_hash: int | None = None

    @property
    def is_finishing(self) -> bool:
        return self._encoder.is_finishing

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        started, was_loaded = time.perf_counter(), self._encoder.status["state"] == "ready"
        try:
            features = await self._encoder.encode(image)
        except EncoderUnavailable as error:
            self._health.record_failure(str(error))
            raise
        except DeadlyImage as error:
            if hash(image) != self._deadly_hash:  # Retries of one bad image say nothing about the encoder.
                self._deadly_hash = hash(image)
                self._health.record_failure(str(error))
            raise
        self._health.record_success()
        ended = time.perf_counter()
        self.total_s += ended - started
        if was_loaded and not is_text(image) and (description := self._encoder.known) is not None:
            self._times.record(description.identity.digest, started, ended)
        return features

    def poll(self) -> Issue | None:
        """Read the worker's state and return the current issue, if any."""
        self._health.record_state(self._encoder.status["state"])
        return self._health.check()
