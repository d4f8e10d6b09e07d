"""How long each encoder takes per image, as measured on this node, remembered from its last run or told by a peer."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from ...protocol.monitoring import INFERENCE_S_MAX, INFERENCE_TIMES_MAX

WINDOW = 1024  # A whole batch must fit, because its first result is charged with all of its time.


class InferenceTimes:
    """The mean inference time of the `INFERENCE_TIMES_MAX` most recently measured encoders."""

    def __init__(self) -> None:
        self._adopted: dict[bytes, float] = {}
        self._measured: dict[bytes, tuple[deque[float], float]] = {}  # Recent samples, and when the last one ended.

    def record(self, encoder: bytes, started: float, ended: float) -> None:
        """Record one inference. Time that overlaps the previous one was spent in a queue or a batch, and is skipped."""
        samples, busy_until = self._measured.pop(encoder, (deque[float](maxlen=WINDOW), started))
        samples.append(min(ended - max(started, busy_until), INFERENCE_S_MAX))
        self._measured[encoder] = samples, ended
        if len(self._measured) > INFERENCE_TIMES_MAX:
            del self._measured[next(iter(self._measured))]

    def adopt(self, times_s: Mapping[bytes, float]) -> None:
        """Use `times_s` for the encoders that this node has not measured since it started."""
        self._adopted = dict(list({**self._adopted, **times_s}.items())[-INFERENCE_TIMES_MAX:])

    def is_adopted(self, encoder: bytes) -> bool:
        return encoder in self._adopted and encoder not in self._measured

    def get(self, encoder: bytes) -> float | None:
        if encoder not in self._measured:
            return self._adopted.get(encoder)
        samples, _ = self._measured[encoder]
        return sum(samples) / len(samples)

    def snapshot(self) -> dict[bytes, float]:
        """Return the times to save or to send to a peer."""
        encoders = list(dict.fromkeys([*self._measured, *reversed(self._adopted)]))[:INFERENCE_TIMES_MAX]
        return {encoder: self.get(encoder) or 0.0 for encoder in encoders}
