"""Tells a program what its private node would only write to a log: that it is full, cannot write or is not in use."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import aiohttp

from ...common import private_node
from ...common.users import explain_foreign_owner
from ...compat import aio
from ...protocol.errors import EdgeCacheError
from .. import environment
from ..requests import responses
from ..transports import autostart

if TYPE_CHECKING:
    from ..transports.http import HttpTransport

# The counters are read after a store: this often, and whenever half of the remaining space may have been used.
CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 0.5
# The node writes to its disk 0.1 s after a put, so the last check of a program waits for the outcome.
QUEUE_POLL_S: Final = 0.02
# The node's disk tier rejects an entry above this fraction of its budget.
_ENTRY_SHARE_MAX: Final = 0.25
# The memory tier counts these among its evictions.
_DELETE_REASONS: Final = ("expired", "forgotten", "version")
_MOVE_MARKER: Final = "move-reported"

_log = logging.getLogger(__name__)


class PrivateNotices:
    """Watches one client's use of the private node, and logs each problem once."""

    def __init__(self, http: HttpTransport) -> None:
        self.has_stored = False
        self._http = http
        self._has_configured_node = bool(http.nodes.urls)
        self._has_moved = False
        self._reported: set[str] = set()
        self._evictions: int | None = None
        self._largest_bytes = 0
        self._unchecked_bytes_left = 0
        self._checked_at = -math.inf

    def record_node(self) -> None:
        """Note that a node has responded. Tell the user once if a regular one leaves the private entries unused."""
        if self._has_configured_node or self._has_moved or not self._http.discovery.starts_private_node:
            return
        url = next(iter(self._http.nodes.urls), private_node.URL)
        self._has_moved = url != private_node.URL
        if self._has_moved and autostart.has_entries() and _record_move():
            _log.warning(
                "Using the edgecache node at %s instead of your private node. Your earlier results stay private, so "
                "they are computed again. New ones are shared with that node's other users, unless you set %s=%s.",
                url, environment.URL, private_node.URL,
            )  # fmt: skip

    def record_start(self, stats: dict[str, Any]) -> None:
        """Note the counters from before this program's first store."""
        if self._evictions is None and self._is_private:
            self._evictions = _count_evictions(stats)

    def record_stores(self, sizes: list[int]) -> bool:
        """Note the sizes of results that were sent to the node, and return whether it is time to `check`."""
        if not self._is_private:
            return False
        self.has_stored = True
        self._largest_bytes = max(self._largest_bytes, *sizes)
        self._unchecked_bytes_left -= sum(sizes)
        is_nearly_full = self._unchecked_bytes_left <= 0 and not self._reported
        return is_nearly_full or time.monotonic() - self._checked_at >= CHECK_INTERVAL_S

    async def check(self, *, is_final: bool = False) -> None:
        """Read the node's counters and log any problem. With `is_final`, wait for its queued writes."""
        self._checked_at = time.monotonic()
        with suppress(EdgeCacheError, aiohttp.ClientError, OSError, *aio.TIMEOUT_ERRORS):
            async with aio.timeout(CHECK_TIMEOUT_S):
                while True:
                    stats = responses.parse_stats(await self._http.get_once(private_node.URL, "/v1/stats"))
                    self.inspect(stats)
                    if not is_final or not stats["tiers"].get("disk", {}).get("queued_bytes"):
                        return
                    await asyncio.sleep(QUEUE_POLL_S)

    def inspect(self, stats: dict[str, Any]) -> None:
        """Log the problems that the body of GET /v1/stats shows."""
        self.record_start(stats)
        is_evicting = _count_evictions(stats) > (self._evictions or 0)
        disk = stats["tiers"].get("disk")
        if disk is None and autostart.is_disk_off():
            self._unchecked_bytes_left = (stats["capacity_bytes"] - stats["used_bytes"]) // 2
            if is_evicting:
                self._report_full(stats["capacity_bytes"], "EDGECACHE_MEMORY", " and run `edgecache stop`")
        elif disk is None or disk["degraded"]:
            self._report("unwritable", _explain_unwritable())
        else:
            free_bytes = disk["capacity_bytes"] - disk["used_bytes"] - disk["queued_bytes"]
            self._unchecked_bytes_left = free_bytes // 2
            if is_evicting or self._largest_bytes > _ENTRY_SHARE_MAX * disk["capacity_bytes"]:
                self._report_full(disk["capacity_bytes"], private_node.DISK_VARIABLE)

    @property
    def _is_private(self) -> bool:
        return self._http.nodes.is_current(private_node.URL)

    def _report_full(self, capacity_bytes: int, variable: str, next_step: str = "") -> None:
        suggested_gib = math.ceil(4 * max(capacity_bytes, 2 * self._largest_bytes) / 1024**3)
        self._report(
            "full",
            f"The private edgecache node is full at {private_node.format_budget(capacity_bytes)}, so some results "
            f"will be computed again. To keep more, set {variable}={suggested_gib}GiB{next_step}.",
        )

    def _report(self, problem: str, message: str) -> None:
        if problem not in self._reported:
            self._reported.add(problem)
            _log.warning("%s", message)


def _record_move() -> bool:
    """Return True the first time that any of the user's programs calls this."""
    if (root := private_node.default_data_root(os.environ)) is not None:
        with suppress(OSError):
            (root / _MOVE_MARKER).touch(exist_ok=False)
            return True
    return False


def _explain_unwritable() -> str:
    root = private_node.default_data_root(os.environ)
    if owner := explain_foreign_owner(root):
        return (
            f"The private edgecache node keeps new results in memory only, because {owner}. Change its owner, or set "
            "XDG_DATA_HOME to a directory of your own. Then run `edgecache stop`."
        )
    return (
        f"The private edgecache node cannot write to {root or 'a home directory'}, which is read-only or short of "
        "space, so new results are kept in memory only. Free some space, set EDGECACHE_DISK to a size that fits, or "
        "set XDG_DATA_HOME to another disk. Then run `edgecache stop`."
    )


def _count_evictions(stats: dict[str, Any]) -> int:
    """Return how many entries have left the node's lowest tier for lack of space."""
    if (disk := stats["tiers"].get("disk")) is not None:
        return int(disk["evictions"])
    by_reason = stats.get("evictions_by_reason", {})
    return int(stats["evictions"] - sum(by_reason.get(reason, 0) for reason in _DELETE_REASONS))
