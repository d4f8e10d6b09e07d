"""Tells a node that is working on a socket request from one that hangs."""

from __future__ import annotations

from ...protocol import messages
from .progress import PAUSE_MAX_S

CHECK_INTERVAL_S = 0.5
_CHECK_INTERVAL_MIN_S = 0.02
# A put waits as long for a silent node as HTTP does, so that its fence has expired when it is repeated.
PUT_SILENCE_MAX_S = 3.0
# A request may spend this long in the link's queues behind the client's other transfers, before its silence counts.
CONGESTION_MAX_S = 10.0
_MAY_WAIT = messages.ClientLookup.kind, messages.ClientBatchGet.kind, messages.ClientClaim.kind
PROBE = messages.ClientBatchGet([])
"""A request that a live node answers at once and does not count."""


def check_interval_s(timeout_s: float) -> float:
    """Return how often to check on a request, leaving half of its timeout for failover."""
    return max(_CHECK_INTERVAL_MIN_S, min(CHECK_INTERVAL_S, timeout_s / 4))


class NodeHung(TimeoutError):
    """The node answers neither a request nor probes."""


class ResponseStalled(NodeHung):
    """The node has fallen silent in the middle of a response."""


class RequestExpired(Exception):
    """The node is alive, but did not finish the request within the client's timeout."""


class Watchdog:
    """Follows one overdue request. It counts checks rather than time, so a stalled client does not blame the node."""

    def __init__(self, request: messages.Message, timeout_s: float, *, is_total: bool) -> None:
        """Unless `is_total`, the timeout does not count the time in which a response is arriving."""
        interval_s = check_interval_s(timeout_s)
        self._checks_left = timeout_s / interval_s
        self._is_total = is_total
        self._congested_checks_left = min(CONGESTION_MAX_S, timeout_s / 4) // interval_s
        # The first silent interval may begin up to one interval after the last byte.
        self._stalled_checks_max = max(2, min(PAUSE_MAX_S, timeout_s / 2) / interval_s - 1)
        self._silent_checks = 0
        self._silent_checks_max = 1.0  # A lookup in memory never waits.
        if isinstance(request, messages.ClientPut):
            self._silent_checks_max = max(2, min(PUT_SILENCE_MAX_S, timeout_s / 2) / interval_s)
        elif request.kind in _MAY_WAIT:
            self._silent_checks_max = 2

    def check(self, has_received: bool, *, is_downloading: bool, is_congested: bool) -> None:
        """Record whether any data arrived in the last interval. Unless this raises, send `PROBE` and keep waiting.

        Raises:
            NodeHung: If the node has been silent for too long.
            RequestExpired: If the timeout has passed.
        """
        if self._is_total or not is_downloading:
            self._checks_left -= 1
        if has_received:
            self._silent_checks = 0
        elif is_congested and self._congested_checks_left > 0:
            self._congested_checks_left -= 1
        else:
            self._silent_checks += 1
        if is_downloading:
            if self._silent_checks >= self._stalled_checks_max:
                raise ResponseStalled
        elif self._silent_checks >= self._silent_checks_max:
            raise NodeHung
        if self._checks_left <= 0:
            raise RequestExpired
