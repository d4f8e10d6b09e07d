"""Gives aiohttp the addresses of a node's name, and tells the request that its node has not been asked yet."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence

from aiohttp.abc import AbstractResolver, ResolveResult

from ...common.network import names
from .receipts import current_transfer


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
