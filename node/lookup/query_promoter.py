"""Adds an image to the search results if its features were cached only for a query."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...common.tasks import offload_if_large
from ..peers.replication.replicator import PUT_TIMEOUT_S
from .results import FoundFeatures, LookupScope

if TYPE_CHECKING:
    from ..peers.replication.replicator import Replicator
    from ..writes.fills import FillGate
    from .tier_search import Tiers


class QueryPromoter:
    """Stores the features of a query image again as those of an ordinary one."""

    def __init__(self, tiers: Tiers, fill_gate: FillGate, replicator: Replicator) -> None:
        self._writer = tiers.writer
        self._order = tiers.validity.order
        self._now = tiers.now
        self._fill_gate = fill_gate
        self._replicator = replicator

    async def make_searchable(self, found: FoundFeatures, scope: LookupScope) -> FoundFeatures:
        """Turn the features of a query image into a search result, here and on their replicas. Others are unchanged.

        This is a fill, so it loses to any later write. A search merges the results of all members, so it does not
        matter if some keep their unsearchable copy.
        """
        if not found.payload.is_query or found.converted_from is not None:
            return found
        started, payload = self._now(), await offload_if_large(found.payload.nbytes, found.payload.to_searchable)
        if self._fill_gate.admits(payload.key, payload, self._order.clock):
            self._writer.store(payload, started, is_new=True)
            if scope is not LookupScope.LOCAL:
                await self._replicator.replicate_in_background([payload], started, PUT_TIMEOUT_S)
        return replace(found, payload=payload)
