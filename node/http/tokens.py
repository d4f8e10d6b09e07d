"""Bearer token authentication. If the cluster has a key, clients on other machines must send its token."""

from __future__ import annotations

from collections.abc import Sequence
from hmac import compare_digest
from ipaddress import IPv6Address, ip_address

from aiohttp import hdrs, web

from .problems import Problem

# A proxy on this machine connects from loopback for clients anywhere, so a request with such a header needs the token.
_PROXY_HEADERS = (hdrs.FORWARDED, hdrs.X_FORWARDED_FOR, hdrs.VIA, "X-Real-IP")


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
