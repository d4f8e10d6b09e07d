"""Bearer token authentication. If the cluster has a key, clients on other machines must send its token."""

from __future__ import annotations

from collections.abc import Sequence
from hmac import compare_digest
from ipaddress import IPv6Address, ip_address

from aiohttp import hdrs, web

from ....common.network.cluster_key import READ_ONLY_PREFIX
from .problems import Problem

# A local proxy connects from loopback on behalf of remote clients, so requests with these headers need the token.
_PROXY_HEADERS = (hdrs.FORWARDED, hdrs.X_FORWARDED_FOR, hdrs.VIA, "X-Real-IP")
_POSTED_READS = ("/v1/features:batchGet", "/v1/embeddings")
_READ_ONLY = web.RequestKey("read_only", bool)


class TokenVerifier:
    """Verifies bearer tokens. Each cluster key has a full and a read-only token."""

    def __init__(self, tokens: Sequence[str]) -> None:
        self._expected = [token.encode() for token in tokens]
        self._read_only = [token.encode() for token in tokens if token.startswith(READ_ONLY_PREFIX)]

    def has_valid_token(self, request: web.Request) -> bool:
        """Return whether `request` carries a valid bearer token."""
        return _has_token(request, self._expected)

    def check_scope(self, request: web.Request) -> None:
        """Raise `Problem` (403) if `request` carries a read-only token and is not known to be a read."""
        if _has_token(request, self._read_only):
            request[_READ_ONLY] = True
            if not _is_read(request):
                raise read_only_error()

    def check_anonymous(self, request: web.Request) -> None:
        """Raise `Problem` (401) if a request without a valid token needs one, because it comes from another machine."""
        if self._expected and not _is_local(request):
            raise _unauthorized_error(has_invalid_token=hdrs.AUTHORIZATION in request.headers)


def is_read_only(request: web.Request) -> bool:
    """Return whether `request` was admitted with a read-only token."""
    return _READ_ONLY in request


def read_only_error() -> Problem:
    """Build the 403 error for a write with a read-only token."""
    return Problem(
        403,
        "This token is read-only, so it cannot encode, store or delete. Use the cluster key or its full token.",
        headers={hdrs.WWW_AUTHENTICATE: 'Bearer realm="edgecache", error="insufficient_scope"'},
    )


def _is_read(request: web.Request) -> bool:
    """Return whether a read-only token may send `request`.

    Encoding is a write, because it stores features and evicts others. A read that would need the encoder is refused by
    `FeaturesApi.get_or_encode`.
    """
    is_posted_read = request.method == hdrs.METH_POST and request.path in _POSTED_READS
    return is_posted_read or request.method in (hdrs.METH_GET, hdrs.METH_HEAD)


def _unauthorized_error(has_invalid_token: bool) -> Problem:
    """Build the 401 error. WWW-Authenticate repeats the reason for clients that ignore the body (RFC 6750, 3)."""
    if has_invalid_token:
        reason, code = (
            "the Authorization header does not contain the token of this node's cluster key",
            ', error="invalid_token"',
        )
    else:
        reason = "this node has a cluster key: a request from another machine needs Authorization: Bearer and its token"
        code = ""
    hint = "the edgecache command takes --cluster-key FILE, and a Python client cluster_key=FILE"
    detail = f"{reason}; edgecache key token FILE prints it, {hint}"
    return Problem(401, detail, headers={hdrs.WWW_AUTHENTICATE: f'Bearer realm="edgecache"{code}'})


def _is_local(request: web.Request) -> bool:
    """Return whether `request` comes from loopback and was not forwarded by a proxy."""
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
    """Return whether the only Authorization header has one of the `expected` tokens, comparing in constant time."""
    values = request.headers.getall(hdrs.AUTHORIZATION, [])
    if len(values) != 1:
        return False
    scheme, _, token = values[0].partition(" ")
    presented = token.strip().encode("utf-8", "surrogateescape")
    return scheme.lower() == "bearer" and any(compare_digest(presented, token) for token in expected)
