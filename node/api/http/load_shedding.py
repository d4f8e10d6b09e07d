"""Rejects requests when too many are in flight.

An overloaded node that accepted every request would finish none in time. The encoder's queue and request bodies
(`bodies.py`) have their own limits.
"""

from __future__ import annotations

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from .problems import Problem

# A hit takes 0.4 ms, so the last of this many requests completes within 0.2 s.
IN_FLIGHT_MAX = 512
RETRY_AFTER_S = 1
# Operators can reach these paths even when the node is overloaded.
_EXEMPT_PATHS = ("/healthz", "/readyz", "/metrics", "/v1/stats", "/v1/cluster", "/v1/members", "/v1/fleet")


class LoadShedder:
    """Responds with 503 and Retry-After while `in_flight_max` requests are in flight."""

    def __init__(self, in_flight_max: int = IN_FLIGHT_MAX) -> None:
        self._in_flight = 0
        self._in_flight_max = in_flight_max

    @property
    def is_full(self) -> bool:
        """Whether the next request would be rejected."""
        return self._in_flight >= self._in_flight_max

    def middleware(self) -> Middleware:
        """Return middleware that counts in-flight requests and rejects those over the limit."""

        @web.middleware
        async def shed(request: web.Request, handler: Handler) -> web.StreamResponse:
            if request.path in _EXEMPT_PATHS:
                return await handler(request)
            if self.is_full:
                detail = f"{self._in_flight} requests are in flight; the limit is {self._in_flight_max}. Retry later."
                raise Problem(503, detail, headers={"Retry-After": str(RETRY_AFTER_S)})
            self._in_flight += 1
            try:
                return await handler(request)
            finally:
                self._in_flight -= 1

        return shed
