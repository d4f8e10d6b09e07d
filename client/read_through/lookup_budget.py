"""How long the lookups of a call may take, given how long its model would."""

from __future__ import annotations

import math
from typing import Final

from ...protocol.messages import PEER_WAIT_FRACTION
from ..models import to_timeout_ms

# The timeout until this process has timed its model.
FETCH_TIMEOUT_S: Final = 10.0
# Timeouts are multiples of this, so that requests repeat exactly and stay on the node's fast path.
FETCH_TIMEOUT_MIN_S: Final = 0.25
# For the same reason, the model's time is rounded to a power of this.
_MODEL_TIME_STEP: Final = 1.2
# The time comes from the model's slower calls, because a function that sometimes returns early still needs its hits.
RECENT_CALLS: Final = 16
_SLOW_QUANTILE: Final = 0.9


class LookupBudget:
    """The limits of one call. `timeout_s` applies to each lookup, whereas all its requests share one wait for peers."""

    __slots__ = ("_model_s", "timeout_s")

    def __init__(self, timeout_s: float, model_s: float | None = None) -> None:
        self.timeout_s = timeout_s
        self._model_s = model_s

    @property
    def model_ms(self) -> int:
        """The model's time for the next request, less the part that earlier ones have used up. 0 means unknown."""
        if self._model_s is None:
            return 0
        steps = round(math.log(max(self._model_s, 0.001), _MODEL_TIME_STEP))
        return to_timeout_ms(_MODEL_TIME_STEP**steps)

    def record_wait(self, seconds: float) -> None:
        if self._model_s is not None:
            self._model_s -= seconds / PEER_WAIT_FRACTION


class AdaptiveTimeout:
    """Limits a lookup to half the time that the model would need. Instances are pickled with models."""

    # The defaults also complete the pickles of earlier releases.
    _unit_s: float | None = None
    _slow_unit_s: float | None = None
    _recent_units_s: tuple[float, ...] = ()

    def record(self, size: int, seconds: float) -> None:
        """Record that inference took `seconds` for an input of `size`, in any consistent unit."""
        self._unit_s = seconds / max(1, size)
        recent = (*self._recent_units_s, self._unit_s)[-RECENT_CALLS:]
        self._recent_units_s = recent
        self._slow_unit_s = sorted(recent)[int(_SLOW_QUANTILE * len(recent))]

    def compute_s(self, size: int) -> float | None:
        """Return how long the model would need for an input of `size`, or None before any measurement."""
        return None if self._unit_s is None else size * self._unit_s

    def timeout_s(self, size: int) -> float:
        """Return the timeout for an input of `size`, which is `FETCH_TIMEOUT_S` before any measurement."""
        return FETCH_TIMEOUT_S if self._unit_s is None else max(FETCH_TIMEOUT_MIN_S, size * self._unit_s / 2)

    def create_budget(self, size: int) -> LookupBudget:
        """Return the budget of a call with an input of `size`."""
        model_s = None if self._slow_unit_s is None else size * self._slow_unit_s
        return LookupBudget(self.timeout_s(size), model_s)
