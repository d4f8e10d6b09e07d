"""Decides which requests a node answers: its own users' and those with its token, and no more at once than it can.

Any web page can make its visitor's browser send requests to a node on loopback. Two headers reveal such a request. With
DNS rebinding, the page's own name leads to this machine, so the Host header has a foreign name. Otherwise the Origin
header has one: a browser adds it to every request across origins that could change something. The node refuses both,
and never sends a CORS header. No such page knows the token of the cluster key, so the node accepts requests with it. In
a cluster with a key, programs on other machines must send the token; those on this machine need not.

A node that accepted every request would answer none in time. So it answers only so many at once, and others get a 503
with a time to retry. The encoder's queue (`encoder/worker/worker.py`) and bodies (`bodies.py`) have their own limits.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable, Sequence
from hmac import compare_digest
from ipaddress import IPv6Address, ip_address

from aiohttp import HttpVersion10, hdrs, web
from aiohttp.typedefs import Handler, Middleware

from .problems import Problem

# Kubelets and load balancers send no token, and any host name. Without a token, these paths answer a single word.
PROBES = ("/healthz", "/readyz")
# A proxy on this machine connects from loopback for clients anywhere, so a request with such a header needs the token.
_PROXY_HEADERS = (hdrs.FORWARDED, hdrs.X_FORWARDED_FOR, hdrs.VIA, "X-Real-IP")

_STRANGER = web.RequestKey("stranger", bool)
_LOCAL_NAME = re.compile(r"[a-z0-9_-]{1,63}", re.ASCII)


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
                _check_host(request, hosts, self._known)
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


def _check_host(request: web.Request, hosts: Sequence[str], known: frozenset[str]) -> None:
    for host in map(str.lower, hosts):
        if not is_known(host, known):
            raise Problem(
                403,
                f"Host {host[:80]!a} is not a name of this node: use its address or a name of this machine, send the "
                "token of its cluster key, or start the node with --host-name NAME to accept this name too",
            )
    # A TLS proxy in front of the node names the page's scheme here; no page of another site can send this header.
    scheme = request.headers.get(hdrs.X_FORWARDED_PROTO, request.scheme).lower()
    for origin in request.headers.getall(hdrs.ORIGIN, []):
        if not hosts or origin.lower() != f"{scheme}://{hosts[0].lower()}":
            raise Problem(
                403, "pages of other sites may not send requests: let their server do so, with the node's token"
            )


def known_hosts(names: Iterable[str]) -> frozenset[str]:
    """All names of this machine and of a node with these `names`, in lower case."""
    machine = socket.gethostname()
    known = {"localhost", machine, machine.partition(".")[0], *names}
    return frozenset(form for name in known if name for form in (name.lower(), f"{name.lower()}.local"))


def is_known(host: str, known: frozenset[str]) -> bool:
    """Whether `host`, a Host header in lower case, may mean this machine.

    Every address does, since DNS rebinding needs a name. So does every name without a dot: only the local network gives
    such names, and no web site has one.
    """
    if host.startswith("["):
        name, bracket, port = host[1:].partition("]")
        if not bracket or (port and not _is_port(port[1:] if port[0] == ":" else "")):
            return False
        return _is_address(name)
    name, colon, port = host.partition(":")
    if colon and not _is_port(port):
        return False
    return _is_address(name) or name.removesuffix(".") in known or (_LOCAL_NAME.fullmatch(name) is not None)


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and int(text[:6]) < 65536


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


# -- tokens -----------------------------------------------------------------------------------------------------------


class Tokens:
    """The tokens of a node's cluster key: two while the key is being changed, none without a key."""

    def __init__(self, tokens: Sequence[str]) -> None:
        self._expected = [token.encode() for token in tokens]

    def are_in(self, request: web.Request) -> bool:
        """Whether `request` contains one of them as `Authorization: Bearer`."""
        return _has_token(request, self._expected)

    def check(self, request: web.Request) -> None:
        """Raise Problem 401 for a request from another machine without a valid token."""
        if self._expected and not _is_local(request):
            raise _refusal(is_wrong=hdrs.AUTHORIZATION in request.headers)


def _refusal(is_wrong: bool) -> Problem:
    """The refusal; its headers contain the reason too, for clients that ignore the body (RFC 6750, 3)."""
    if is_wrong:
        why, code = (
            "the Authorization header does not have the token of this node's cluster key",
            ', error="invalid_token"',
        )
    else:
        why = "this node has a cluster key: a request from another machine needs Authorization: Bearer and its token"
        code = ""
    own = "the edgecache command takes --cluster-key FILE, and a Python client cluster_key=FILE"
    detail = f"{why}; edgecache key token FILE prints it, {own}"
    return Problem(401, detail, headers={hdrs.WWW_AUTHENTICATE: f'Bearer realm="edgecache"{code}'})


def _is_local(request: web.Request) -> bool:
    if any(name in request.headers for name in _PROXY_HEADERS):
        return False
    try:
        address = ip_address(request.remote or "")
    except ValueError:
        return False
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return address.is_loopback


def _has_token(request: web.Request, expected: Sequence[bytes]) -> bool:
    given = request.headers.getall(hdrs.AUTHORIZATION, [])
    if len(given) != 1:
        return False
    scheme, _, token = given[0].partition(" ")
    shown = token.strip().encode("utf-8", "surrogateescape")
    return scheme.lower() == "bearer" and any(compare_digest(shown, token) for token in expected)
