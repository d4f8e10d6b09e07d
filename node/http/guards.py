"""Access control for HTTP requests, combining `host_check.py` and `tokens.py`.

A request with a valid token skips the host check, because a third-party web page cannot know the token.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from aiohttp import HttpVersion10, hdrs, web
from aiohttp.typedefs import Handler, Middleware

from .host_check import check_host, known_hosts
from .problems import Problem
from .tokens import Tokens

# Kubelets and load balancers send no token, and any host name. Without a token, these paths answer a single word.
PROBES = ("/healthz", "/readyz")

_STRANGER = web.RequestKey("stranger", bool)


class Guard:
    """Refuses requests for a host other than this machine, and those from another site's pages."""

    def __init__(self, names: Iterable[str], tokens: Sequence[str] = ()) -> None:
        """`names`: names of this node besides the machine's own; each also counts with `.local` after it.

        With `tokens`, requests from other machines must contain one of them.
        """
        self._known, self._tokens = known_hosts(names), Tokens(tokens)

    def check(self, request: web.Request) -> None:
        """Raise a Problem for a request to refuse."""
        hosts = request.headers.getall(hdrs.HOST, [])
        if len(hosts) != 1 and (hosts or request.version != HttpVersion10):  # HTTP/1.0 has no Host header
            raise Problem(400, f"{len(hosts)} Host headers: expected one")
        try:
            if not self._tokens.are_in(request):
                check_host(request, hosts, self._known)
                self._tokens.check(request)
        except Problem as problem:
            if request.path not in PROBES and not _is_browser_without_token(request, problem):
                raise
            request[_STRANGER] = True

    def middleware(self) -> Middleware:
        """Checks every request."""

        @web.middleware
        async def checked(request: web.Request, handler: Handler) -> web.StreamResponse:
            self.check(request)
            return await handler(request)

        return checked


def _is_browser_without_token(request: web.Request, problem: Problem) -> bool:
    """Whether a person opens the dashboard from another device.

    The page itself tells nothing about the node: its script asks for that, and says how to get in when it is refused.
    """
    return problem.status == 401 and request.path == "/" and "text/html" in request.headers.get(hdrs.ACCEPT, "")


def is_stranger(request: web.Request) -> bool:
    """Whether the guard accepted `request` only as a health probe, so that the answer must be a single word."""
    return _STRANGER in request
