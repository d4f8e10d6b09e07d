"""How long each encoder takes per image, as measured on this node, remembered from its last run or told by a peer.

One slow call, such as a model's first, would inflate the time saved. If it took over four times as long as any other
sampled one, it prices only the hits on its own entries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from ...common.bounded_dict import BoundedDict
from ...protocol.monitoring import INFERENCE_S_MAX, INFERENCE_TIMES_MAX

WINDOW = 1024  # A whole batch must fit, because its first result is charged with all of its time.
# A call that takes this many times as long as the others has probably loaded its model.
SLOW_CALL_FACTOR = 4


@dataclass(slots=True)
class _Measurements:
    busy_until: float
    first_ended: float | None
    """When the first call ended, until a later call has been compared with it."""
    samples: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))


class InferenceTimes:
    """The mean inference time of the `INFERENCE_TIMES_MAX` most recently measured encoders."""

    def __init__(self) -> None:
        self._adopted: dict[bytes, float] = {}
        self._measured: BoundedDict[bytes, _Measurements] = BoundedDict(INFERENCE_TIMES_MAX)

    def record(self, encoder: bytes, started: float, ended: float) -> None:
        """Record one inference. Time that overlaps the previous one was spent in a queue or a batch, and is skipped."""
        measured = self._measured.pop(encoder, None)
        if measured is None:
            measured = _Measurements(busy_until=started, first_ended=ended)
        elif measured.first_ended is not None and started >= measured.first_ended:
            measured.first_ended = None
            if measured.samples[0] > SLOW_CALL_FACTOR * (ended - started):
                measured.samples.clear()
        measured.samples.append(min(ended - max(started, measured.busy_until), INFERENCE_S_MAX))
        measured.busy_until = ended
        self._measured[encoder] = measured

    def adopt(self, times_s: Mapping[bytes, float]) -> None:
        """Use `times_s` for the encoders that this node has not measured since it started."""
        self._adopted = dict(list({**self._adopted, **times_s}.items())[-INFERENCE_TIMES_MAX:])

    def is_adopted(self, encoder: bytes) -> bool:
        return encoder in self._adopted and encoder not in self._measured

    def get(self, encoder: bytes) -> float | None:
        if encoder not in self._measured:
            return self._adopted.get(encoder)
        samples = self._measured[encoder].samples
        return sum(samples) / len(samples)

    def snapshot(self) -> dict[bytes, float]:
        """Return the times to save or to send to a peer."""
        encoders = list(dict.fromkeys([*self._measured, *reversed(self._adopted)]))[:INFERENCE_TIMES_MAX]
        return {encoder: self.get(encoder) or 0.0 for encoder in encoders}
