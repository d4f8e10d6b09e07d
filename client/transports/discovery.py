"""Finds a node for a client without a URL: the one on this machine, else one by mDNS, else the user's private node."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from ...common import private_node
from ...compat import aio
from .. import autostart, environment
from ..errors import NoNodeAnswers
from .node_selector import NODES_MAX

if TYPE_CHECKING:
    from ...common.tasks import TaskSet
    from .current_node import CurrentNode
    from .node_queries import NodeQueries
    from .node_selector import NodeSelector

MDNS_TIMEOUT_S = 3.0
# A new user's first call waits for this search. Queries are sent after 0.1 s and 1.1 s.
AUTOSTART_MDNS_TIMEOUT_S = 1.5
# The minimum interval between mDNS searches.
MDNS_INTERVAL_S = 30.0

_log = logging.getLogger(__name__)

# A child that is forked while another thread imports a module can never use that module, so forks wait for this lock.
_import_lock = threading.Lock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_import_lock.acquire, after_in_parent=_import_lock.release, after_in_child=_import_lock.release
    )


class NodeDiscovery:
    """Searches for nodes, and adds those that it finds to `nodes`. A background search runs in `tasks`."""

    def __init__(
        self, nodes: NodeSelector, queries: NodeQueries, current: CurrentNode, tasks: TaskSet[None], timeout_s: float
    ) -> None:
        self.starts_private_node = False
        """Whether a search that finds no node starts the private one."""
        self.autostart = autostart.Autostart()
        self._nodes = nodes
        self._queries = queries
        self._current = current
        self._tasks = tasks
        self._timeout_s = timeout_s
        self._lock = asyncio.Lock()
        self._searched_at = 0.0
        self._next_mdns_at = 0.0
        self._has_reported_unusable = False

    async def search_if_needed(self, deadline: float) -> None:
        """Run a single-flight search if no node has responded yet, or if the known ones no longer do.

        Raises `NoNodeAnswers` if it times out or no node is known afterward.
        """
        if self._nodes.configured_url is None and self._nodes.is_current(private_node.URL):
            # The private node may have exited, or a regular node may have taken over.
            self._nodes.needs_discovery |= not autostart.is_serving()
        if not self._nodes.needs_discovery:
            return
        started_at = asyncio.get_running_loop().time()
        try:
            async with aio.timeout_at(deadline), self._lock:
                # Reuse the result of a search that finished while this call waited for the lock.
                if self._nodes.needs_discovery and self._searched_at <= started_at:
                    await self._search_nodes(deadline)
                    self._searched_at = asyncio.get_running_loop().time()
        except aio.TIMEOUT_ERRORS:
            raise NoNodeAnswers(f"no node found within {self._timeout_s:g} s") from None
        if not self._nodes.urls:
            raise NoNodeAnswers(
                f"no node responds at {self._nodes.local_url}, and none was found by mDNS; "
                "start edgecache-node, or pass a URL"
            )

    async def _search_nodes(self, deadline: float) -> None:
        """Add the node on this machine to the known nodes, or else those that mDNS finds, or else the private node.

        A user who has been working with the private node does not wait for mDNS. If that node has to be restarted, the
        search runs in the background.
        """
        loop = asyncio.get_running_loop()
        knows_cluster = self._nodes.knows_cluster  # An outage must not split the cache.
        may_start = self.starts_private_node and environment.allows_autostart() and not knows_cluster
        found: list[str] = []
        if await self._queries.check_health(self._nodes.local_url, deadline - loop.time()):
            found = [self._nodes.local_url]
        elif may_start and autostart.is_expected():
            if not autostart.is_serving():
                if loop.time() >= self._next_mdns_at:
                    self._tasks.start(self._search_in_background())
                await self.autostart.start()
                may_start = False
        elif loop.time() >= self._next_mdns_at:
            timeout_s = min(AUTOSTART_MDNS_TIMEOUT_S if may_start else MDNS_TIMEOUT_S, max(deadline - loop.time(), 0.0))
            found = await self._browse(timeout_s)
            if knows_cluster or may_start or autostart.is_serving():  # Otherwise, a node's refusal is the best error.
                found = await self._select_usable(found, warns=not knows_cluster)
            if may_start:
                autostart.record_search(has_found_cluster=bool(found))
        if not found and not knows_cluster:
            if may_start and not autostart.is_serving():
                await self.autostart.start()
            if autostart.is_serving() and not self._nodes.knows_cluster:
                found = [private_node.URL]
        self._nodes.add_discovered(found)

    async def _browse(self, timeout_s: float) -> list[str]:
        """Return the URLs of the nodes that mDNS finds within `timeout_s`."""
        # zeroconf takes 60 ms to import, and most clients never need it.
        with _import_lock:
            from ...common.discovery.mdns import find_nodes

        self._next_mdns_at = asyncio.get_running_loop().time() + MDNS_INTERVAL_S
        with suppress(OSError):  # This machine may have no network at all.
            return [url for _, url in await find_nodes(timeout_s)][:NODES_MAX]
        return []

    async def _search_in_background(self) -> None:
        """Leave the private node if mDNS finds a cluster after all."""
        found = await self._select_usable(await self._browse(AUTOSTART_MDNS_TIMEOUT_S), warns=True)
        autostart.record_search(has_found_cluster=bool(found))
        if found and not self._nodes.knows_cluster:
            self._nodes.leave_private_node(found)
            self._current.close_socket()

    async def _select_usable(self, urls: Sequence[str], *, warns: bool) -> list[str]:
        """Return the discovered nodes that this client can use. If there are none and `warns` is set, log why once."""
        statuses = await self._queries.get_from_each(urls, "/v1/cluster", lambda response: response.status)
        usable = [url for url in urls if statuses.get(url) == 200]
        if warns and urls and not usable and not self._has_reported_unusable:
            self._has_reported_unusable = True
            if secured := [url for url in urls if statuses.get(url) == 401]:
                _log.warning(
                    "Not using the edgecache node at %s, because it requires a cluster key. To share its results, "
                    "set %s=%s and %s=FILE.", secured[0], environment.URL, secured[0], environment.CLUSTER_KEY,
                )  # fmt: skip
            else:
                _log.warning(
                    "Not using the edgecache node at %s, because it does not serve this device. "
                    "Run edgecache doctor to see why.", urls[0],
                )  # fmt: skip
        return usable
