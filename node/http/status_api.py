"""Health, statistics and membership endpoints, and the dashboard."""

from __future__ import annotations

import base64
import hashlib
import re
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import hdrs, web

from .access_guard import is_unauthenticated
from .openapi import document
from .problems import Problem

if TYPE_CHECKING:
    from .metrics import Metrics
    from .node_api import NodeApi

# The prefix of a failing component's state.
DEGRADED = "degraded"

_DASHBOARD = Path(__file__).with_name("dashboard.html").read_text(encoding="utf-8")


class StatusApi:
    """Handles the endpoints that describe the node and its cluster."""

    def __init__(self, node: NodeApi, metrics: Metrics) -> None:
        self._node = node
        self._metrics = metrics
        self._openapi = document()

    def routes(self) -> list[web.RouteDef]:
        """Return the routes to register with the application."""
        return [
            web.get("/v1/cluster", self.cluster),
            web.get("/v1/members", self.members),
            web.get("/v1/stats", self.stats),
            web.get("/healthz", self.healthz),
            web.get("/readyz", self.readyz),
            web.get("/metrics", self._metrics.scrape),
            web.get("/openapi.json", self.openapi),
            web.get("/", self.dashboard),
        ]

    async def cluster(self, request: web.Request) -> web.StreamResponse:
        """Respond with this node's configuration, the members and the ring parameters."""
        return _uncached_json_response(self._node.cluster())

    async def members(self, request: web.Request) -> web.StreamResponse:
        """Respond with all members, including the counters of those that reply within a second."""
        return _uncached_json_response({"members": await self._node.members()})

    async def stats(self, request: web.Request) -> web.StreamResponse:
        """Respond with this node's counters since startup."""
        return _uncached_json_response(self._node.counters())

    async def healthz(self, request: web.Request) -> web.StreamResponse:
        """Respond to a liveness probe, which succeeds as long as the event loop is running."""
        return _uncached_json_response({"status": "alive"})

    async def readyz(self, request: web.Request) -> web.StreamResponse:
        """Respond to a readiness probe with 200 or 503.

        Authenticated clients also receive each component's state. The status `degraded` means that the node is serving
        although its disk or cloud tier is failing.
        """
        is_serving, parts = self._node.is_serving()
        details = {} if is_unauthenticated(request) else {"parts": dict(parts)}
        if not is_serving:
            raise Problem(503, "not serving", headers={"Retry-After": "1"}, extensions=details)
        is_degraded = any(state.startswith(DEGRADED) for state in parts.values())
        return _uncached_json_response({"status": DEGRADED if is_degraded else "serving", **details})

    async def openapi(self, request: web.Request) -> web.StreamResponse:
        """Respond with the OpenAPI document."""
        return web.json_response(self._openapi)

    async def dashboard(self, request: web.Request) -> web.StreamResponse:
        """Respond with the dashboard, a single page that fetches only /v1/cluster, /v1/members and /v1/stats."""
        headers = {"Content-Security-Policy": _POLICY, "Referrer-Policy": "no-referrer", hdrs.CACHE_CONTROL: "no-cache"}
        return web.Response(text=_DASHBOARD, content_type="text/html", headers=headers)


def _uncached_json_response(body: object) -> web.Response:
    return web.json_response(body, headers={hdrs.CACHE_CONTROL: "no-store"})


def _content_security_policy(page: str) -> str:
    """Return a Content-Security-Policy that allows only the page's inline code, by hash, and same-origin requests."""

    def digests(tag: str) -> str:
        texts = re.findall(rf"<{tag}>(.*?)</{tag}>", page, re.DOTALL)
        return " ".join(
            f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'" for text in texts
        )

    return (
        f"default-src 'none'; script-src {digests('script')}; style-src {digests('style')}; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


_POLICY = _content_security_policy(_DASHBOARD)
