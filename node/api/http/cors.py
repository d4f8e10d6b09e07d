"""Cross-origin resource sharing (CORS) for the web pages that `--allow-origin` lists.

Listing an origin grants no credentials: its requests still pass the host and token checks in `access_guard.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, MutableMapping

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler, Middleware

PREFLIGHT_MAX_AGE_S = 600

# Browsers honor these wildcards in requests without cookies, which nodes never use. `*` excludes Authorization.
_PREFLIGHT_HEADERS = {
    hdrs.ACCESS_CONTROL_ALLOW_METHODS: "GET, HEAD, POST, PUT, DELETE",
    hdrs.ACCESS_CONTROL_ALLOW_HEADERS: "Authorization, *",
    hdrs.ACCESS_CONTROL_MAX_AGE: str(PREFLIGHT_MAX_AGE_S),
    "Access-Control-Allow-Private-Network": "true",  # Some versions of Chrome ask before a public page calls a LAN.
}


class CorsPolicy:
    """Answers preflights from the allowed origins and lets their pages read responses. Without any, it does nothing."""

    def __init__(self, origins: Iterable[str] = ()) -> None:
        """Allow `origins`, which must be written as browsers send them."""
        self._origins = frozenset(origins)

    def allows(self, request: web.Request) -> bool:
        """Return whether `request` comes from a page of an allowed origin."""
        origins = request.headers.getall(hdrs.ORIGIN, [])
        return len(origins) == 1 and origins[0] in self._origins

    def add_headers(self, request: web.Request, headers: MutableMapping[str, str]) -> None:
        """Add the CORS headers to the `headers` of any response to `request`, including an error."""
        if not self._origins:
            return
        # Responses without CORS headers vary too, or a cache could serve them to an allowed page.
        headers[hdrs.VARY] = f"{headers[hdrs.VARY]}, {hdrs.ORIGIN}" if hdrs.VARY in headers else hdrs.ORIGIN
        if self.allows(request):
            headers[hdrs.ACCESS_CONTROL_ALLOW_ORIGIN] = request.headers[hdrs.ORIGIN]
            headers[hdrs.ACCESS_CONTROL_EXPOSE_HEADERS] = "*"

    def middleware(self) -> Middleware:
        """Return middleware that answers preflights. It must precede the access checks, since they carry no token."""

        @web.middleware
        async def answer_preflight(request: web.Request, handler: Handler) -> web.StreamResponse:
            is_preflight = request.method == hdrs.METH_OPTIONS and hdrs.ACCESS_CONTROL_REQUEST_METHOD in request.headers
            if is_preflight and self.allows(request):
                return web.Response(status=204, headers=_PREFLIGHT_HEADERS)
            return await handler(request)

        return answer_preflight
