"""Rejects requests when too many are in flight."""

from __future__ import annotations

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from .problems import Problem

# A hit takes 0.4 ms of this process, so the last of so many gets its answer within a fifth of a second.
IN_FLIGHT_MAX = 512
RETRY_AFTER_S = 1
# These paths work even on an overloaded node, for its operators.
_ALWAYS = ("/healthz", "/readyz", "/metrics", "/v1/stats", "/v1/cluster", "/v1/members")


class Shedding:
    """Answers 503 with Retry-After while `in_flight_max` requests are under way."""

    def __init__(self, in_flight_max: int = IN_FLIGHT_MAX) -> None:
        self._in_flight = 0
        self._in_flight_max = in_flight_max

    @property
    def is_full(self) -> bool:
        """Whether a further request would be refused."""
        return self._in_flight >= self._in_flight_max

    def middleware(self) -> Middleware:
        """Counts requests, and refuses those beyond the limit."""

        @web.middleware
        async def shed(request: web.Request, handler: Handler) -> web.StreamResponse:
            if request.path in _ALWAYS:
                return await handler(request)
            if self.is_full:
                detail = f"{self._in_flight} requests are under way, at most {self._in_flight_max}"
                raise Problem(503, detail, headers={"Retry-After": str(RETRY_AFTER_S)})
            self._in_flight += 1
            try:
                return await handler(request)
            finally:
                self._in_flight -= 1

        return shed
