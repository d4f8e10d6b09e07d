"""Proves the user's identity to their keyless node, if that cannot identify its callers.

`common/network/user_key.py` describes the key. Its token is sent only after TLS has shown that the server has it too.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

import aiohttp
from yarl import URL

from ...common.bounded_dict import BoundedDict
from ...common.network.user_key import read_user_key
from ...common.private_node import default_data_root
from .channels import Channel, create_key_channel
from .urls import is_own_url

if TYPE_CHECKING:
    from ...common.network.cluster_key import ClusterKey

NODES_MAX: Final = 64


class _Response(Protocol):
    @property
    def status(self) -> int: ...


_R = TypeVar("_R", bound=_Response)
_Send = Callable[[Mapping[str, str], Channel], Awaitable[_R]]


class UserKeySender:
    """Sends the requests of a client without credentials, and repeats one with the user key if it gets a 401."""

    def __init__(self) -> None:
        self._nodes: BoundedDict[URL, tuple[ClusterKey, Channel]] = BoundedDict(NODES_MAX)

    def get_keys(self, url: str) -> tuple[ClusterKey, ...]:
        """Return the user key if the node at `url` has asked for it, or else nothing."""
        known = self._nodes.get(URL(url).origin())
        return () if known is None else (known[0],)

    async def send(self, url: URL, headers: Mapping[str, str], send_over: _Send[_R]) -> _R:
        if self._nodes and (response := await self._send_with_key(url, headers, send_over)) is not None:
            return response
        response = await send_over(headers, Channel(url.scheme))
        if response.status != 401 or not is_own_url(str(url)):
            return response
        key = read_user_key(default_data_root(os.environ))
        if key is None:
            return response
        self._nodes[url.origin()] = key, create_key_channel(key)
        return await self._send_with_key(url, headers, send_over) or response

    async def _send_with_key(self, url: URL, headers: Mapping[str, str], send_over: _Send[_R]) -> _R | None:
        """Return None, without having sent anything, unless the node at `url` has asked for the key and has it."""
        known = self._nodes.get(url.origin())
        if known is None:
            return None
        key, channel = known
        try:
            return await send_over({**headers, "Authorization": f"Bearer {key.token}"}, channel)
        except aiohttp.ClientSSLError:  # It is another user's node, or has been restarted with other flags.
            self._nodes.pop(url.origin(), None)
            return None
