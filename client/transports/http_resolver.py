"""Gives aiohttp the addresses of a node's name, and tells the request that its node has not been asked yet.

The name of a device that is off resolves slowly, so after 3 s a client tries its other nodes first. Its health
checks and sockets use the last addresses. A lookup does count as silence if the name's last one failed, or if the
caller has a model to fall back on. It then continues in the background, and a client connects once it succeeds.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from ...common.network import names
from .receipts import current_transfer

_has_fallback: ContextVar[bool] = ContextVar("has_fallback", default=False)


@contextmanager
def declare_fallback(has_fallback: bool = True) -> Iterator[None]:
    """State whether the caller of the enclosed requests can do without a node, for example by running its model."""
    outer = _has_fallback.get()
    _has_fallback.set(has_fallback)
    try:
        yield
    finally:
        _has_fallback.set(outer)


def get_lookup_failure(url: str) -> names.NameNotResolved | None:
    """Return the error of the last lookup of the name in `url`, if it failed."""
    return names.resolver.get_failure(URL(url).raw_host or "")


def is_lookup_worth_awaiting(url: str) -> bool:
    """Return whether the current request should wait longer for the address in `url` than for a silent node."""
    return not _has_fallback.get() and get_lookup_failure(url) is None


class HttpResolver(AbstractResolver):
    """Resolves the name for each new connection. The URL keeps that name, so TLS verifies it."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=socket.IPPROTO_TCP,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for address in await _find_addresses(host)
        ]

    async def close(self) -> None:
        """Do nothing, because the lookups belong to the process."""


async def _find_addresses(host: str) -> Sequence[str]:
    transfer = current_transfer.get()
    if transfer is None:
        # A health check has a second, and asks about the node that the requests have reached.
        if addresses := names.resolver.get_last_addresses(host):
            names.resolver.start_lookup(host)
            return addresses
        return await names.resolver.resolve(host)
    now = asyncio.get_running_loop().time
    started_at = now()
    transfer.is_resolving = True
    try:
        return await names.resolver.resolve(host)
    finally:
        transfer.record_lookup(started_at, now())
