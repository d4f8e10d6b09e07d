"""Small requests that ask particular nodes about their state, without failover."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

import aiohttp
from yarl import URL

from ...common.network import local
from ...compat import aio
from ...protocol.errors import CorruptPayload, EdgeCacheError
from .connector import UntrustedServer

if TYPE_CHECKING:
    from ...common.network.base import Address
    from .http_sender import HttpResponse, HttpSender
    from .node_selector import NodeSelector

CLUSTER_BYTES_MAX = 4 * 1024 * 1024
CONCURRENT_QUERIES_MAX = 32
_HEALTH_BYTES_MAX = 4096
# A timeout that fires this late means that the client process itself was stalled.
_STALLED_S = 0.05

_T = TypeVar("_T")


class NodeQueries:
    """Sends the requests that discovery, health checks and membership need."""

    def __init__(self, sender: HttpSender, nodes: NodeSelector) -> None:
        self.distrust = ""
        """Why the last probe was not sent to the server that it found, or an empty string."""
        self._sender = sender
        self._nodes = nodes

    async def check_health(self, url: str, timeout_s: float) -> bool:
        """Return whether a live node responds to /healthz at `url`. A timeout temporarily marks the node as down."""
        timeout_s = min(self._sender.connect_timeout_s, timeout_s)
        is_alive = await self.probe(url, timeout_s)
        if is_alive is None:
            self._nodes.record_hang(url, asyncio.get_running_loop().time(), timeout_s)
        return bool(is_alive)

    async def probe(self, url: str, timeout_s: float, *, uses_pool: bool = True, is_retry: bool = False) -> bool | None:
        """Return whether a live node responds to /healthz at `url`, or None after a timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s + self._sender.handshake_s
        target = URL(f"{url}/healthz")
        self.distrust = ""
        try:
            response = await self._sender.send(
                "GET", target, {}, None, timeout_s, _HEALTH_BYTES_MAX, waits_to_connect=True, uses_pool=uses_pool
            )
            return bool(response.json()["status"] == "alive")
        except aio.TIMEOUT_ERRORS:
            if loop.time() > deadline + _STALLED_S and not is_retry:  # This process stalled, so the node may be fine.
                retry_s = min(self._sender.connect_timeout_s, timeout_s)
                return await self.probe(url, retry_s, uses_pool=uses_pool, is_retry=True)
            return None
        except UntrustedServer as error:
            self.distrust = str(error)
            return False
        except (aiohttp.ClientError, OSError, CorruptPayload, LookupError, TypeError):
            return False

    async def fetch_cluster(self, url: str, timeout_s: float) -> Any:
        """Return the /v1/cluster body of the node at `url`, or None if the request fails."""
        try:
            response = await self._sender.send("GET", URL(f"{url}/v1/cluster"), {}, None, timeout_s, CLUSTER_BYTES_MAX)
            return response.json() if response.status == 200 else None
        except (*aio.TIMEOUT_ERRORS, aiohttp.ClientError, OSError, CorruptPayload):
            return None

    async def find_refusal(self, url: str, timeout_s: float) -> str:
        """Return why the node at `url` refuses this client, or an empty string if it does not or fails to respond."""
        with suppress(*aio.TIMEOUT_ERRORS, aiohttp.ClientError, OSError, CorruptPayload):
            response = await self._sender.send("GET", URL(f"{url}/v1/cluster"), {}, None, timeout_s, CLUSTER_BYTES_MAX)
            if response.status in (401, 403):
                return response.to_error().detail
        return ""

    async def is_admitted(self, address: Address, timeout_s: float) -> bool:
        """Return whether the node at a loopback `address` admits this user by name or group.

        Only such a node responds on its Unix socket. The request reveals nothing, so the node may be another user's.
        """
        connector = aiohttp.UnixConnector(local.http_socket_name(address))
        timeout = aiohttp.ClientTimeout(total=timeout_s)
        with suppress(*aio.TIMEOUT_ERRORS, aiohttp.ClientError, OSError):
            async with (
                aiohttp.ClientSession(connector=connector, timeout=timeout) as session,
                session.get("http://localhost/v1/cluster", allow_redirects=False) as response,
            ):
                return response.status == 200
        return False

    async def get_from_each(
        self, urls: Collection[str], path: str, parse: Callable[[HttpResponse], _T]
    ) -> dict[str, _T]:
        """GET `path` from all `urls` concurrently and return the parsed responses by URL, omitting nodes that fail."""
        slots = asyncio.Semaphore(CONCURRENT_QUERIES_MAX)
        timeout_s = self._sender.connect_timeout_s
        if len(urls) == 1:  # The only node gets time for a second SYN.
            timeout_s *= 2

        async def fetch(url: str) -> _T:
            target = URL(f"{url}{path}", encoded=True)
            async with slots:
                sending = self._sender.send(
                    "GET", target, {}, None, timeout_s, CLUSTER_BYTES_MAX, waits_to_connect=True
                )
                return parse(await sending)

        results = await asyncio.gather(*map(fetch, urls), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not isinstance(
                result, (*aio.TIMEOUT_ERRORS, aiohttp.ClientError, OSError, EdgeCacheError)
            ):
                raise result
        return {url: result for url, result in zip(urls, results, strict=True) if not isinstance(result, BaseException)}
