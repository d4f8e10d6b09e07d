"""Asks the cluster what was stored and deleted before this process, for sharing with other devices and releases."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ..client.calls.execution import run_inline
from ..client.calls.tensors import convert_note
from ..client.read_through.lookup_budget import FETCH_TIMEOUT_MIN_S
from ..client.requests.puts import PutRequest
from ..compat import aio
from ..protocol.errors import EdgeCacheError

if TYPE_CHECKING:
    from ..client.core.core import ClientCore
    from .model_cache import ModelCache
    from .packing import PackedResult

# The list of encoders is fetched after a miss, at most this often.
REFRESH_S: Final = 30.0
_LIST_TIMEOUT_S: Final = 4 * FETCH_TIMEOUT_MIN_S
_FAILURES: Final = (EdgeCacheError, RuntimeError, TimeoutError)


class EarlierEntries:
    """What the cluster has stored and deleted under one encoder name."""

    def __init__(self, cache: ModelCache, encoder: str) -> None:
        self._cache, self._encoder = cache, encoder
        self._versions: frozenset[str] = frozenset()
        self._expires_at = 0.0

    def list_versions(self) -> frozenset[str]:
        """Return the versions that have entries. Call it after a miss, which makes the node consult the cloud."""
        if time.monotonic() >= self._expires_at:
            with suppress(*_FAILURES):
                core, executor = self._cache.connect()
                if core.read_through.is_responsive is False:
                    return self._versions
                listed = (name.partition("@") for name in executor.run_on_loop(_fetch_encoders(core)))
                self._versions = frozenset(version for name, _, version in listed if name == self._encoder)
            self._expires_at = time.monotonic() + REFRESH_S
        return self._versions

    def find_never_deleted(self, entries: Mapping[bytes, PackedResult], version: str) -> set[bytes]:
        """Return the images that have certainly never been deleted, by storing an entry for each.

        The entries are sent as fills that began before every write, which a node drops if the key has a tombstone.
        """
        with suppress(*_FAILURES):
            core, executor = self._cache.connect()
            options = core.options.resolve(self._encoder, version)
            fills = {
                digest: PutRequest(
                    digest, entry.features, options, note=convert_note(entry.note), exact=True, fill=True,
                    no_wait=True, since=1,
                )
                for digest, entry in entries.items()
            }  # fmt: skip
            run_inline(core.read_through.store(list(fills.values()), executor, defer=False))
            return {digest for digest, fill in fills.items() if fill.result.copies}
        return set()


async def _fetch_encoders(core: ClientCore) -> list[str]:
    async with aio.timeout(_LIST_TIMEOUT_S):
        return list((await core.fetch_cluster()).get("encoders", ()))
