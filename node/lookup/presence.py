"""Finds out which keys the cluster holds, without reading their entries or asking the cloud."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from ..discovery.node_id import NodeId
    from ..peers.peer_selector import PeerSelector
    from ..tiers.tiered_store import TieredStore


class PresenceCheck:
    """Asks each key's possible holders, because key lists lag by seconds."""

    def __init__(self, store: TieredStore, selector: PeerSelector) -> None:
        self._store = store
        self._selector = selector

    def is_any_possible(self, keys: Sequence[bytes]) -> bool:
        """Return False if `find` would return none of `keys`. This does no I/O."""
        return bool(keys) and bool(self._selector.peers.peer_ids() or self._store.select_held(keys))

    async def find(self, keys: Iterable[bytes], timeout_s: float, *, skips_queries: bool = False) -> set[bytes]:
        """Return the `keys` that this node or an available member holds, optionally not counting query images."""
        present = set()
        batches: dict[NodeId, list[bytes]] = defaultdict(list)
        for key in keys:
            if key in self._store and not (skips_queries and self._store.holds_query(key)):
                present.add(key)
            else:
                for node in self._selector.possible_holders(key):
                    batches[node].append(key)
        requests = (
            self._selector.peers.has(node, batch, timeout_s, skips_queries=skips_queries)
            for node, batch in batches.items()
            if self._selector.is_available(node)
        )
        return present.union(*filter(None, await asyncio.gather(*requests)))
