"""Scatter-gather similarity search, in which each member searches its own entries."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from ....common.tasks import offload_if_large
from ....compat import aio
from ....protocol.keys import DIGEST_BYTES
from ....protocol.pooling import Pooling, pool_payload
from ....protocol.probes import PROBE_DIGESTS
from ..results import LookupScope
from .index import SimilarityResult
from .vectors import select_best

if TYPE_CHECKING:
    from ....protocol.labels import LabelQuery
    from ....protocol.messages import SimilarResult
    from ....protocol.payload import Payload
    from ...discovery.node_id import NodeId
    from ...peers.peer_selector import PeerSelector
    from ...peers.reachability import Reachability
    from .index import SimilarityIndex
    from .label_store import LabelStore

# The timeout per member, which bounds the delay from a hung one. Members respond with what they have indexed by then.
MEMBER_TIMEOUT_S = 2.0
# Each request may need a new connection.
FANOUT_MAX = 64
# The winners' labels may take this share of the caller's wait.
LABEL_WAIT_SHARE = 0.15


class ClusterSimilarity:
    """Merges the best matches of this node and up to `FANOUT_MAX` members, and looks up their labels."""

    def __init__(
        self, index: SimilarityIndex, selector: PeerSelector, labels: LabelStore, reachability: Reachability
    ) -> None:
        self._reachability = reachability
        self.index = index
        self._selector = selector
        self._labels = labels

    async def search(
        self,
        payload: Payload,
        count: int,
        *,
        scope: LookupScope,
        wait_s: float,
        pooling: Pooling = "mean",
        where: LabelQuery | None = None,
    ) -> SimilarityResult:
        """Return up to `count` images that are most similar to `payload` and have a label that matches `where`.

        `wait_s` limits the wait for local indexing and, capped at `MEMBER_TIMEOUT_S`, for each member. Members that
        are late or unanswered are skipped, so the result is partial if its `responded` is less than `queried`.
        """
        key, query = payload.key.packed, await offload_if_large(payload.nbytes, pool_payload, payload, pooling)
        peers, member_s = self._selector.peers, min(MEMBER_TIMEOUT_S, wait_s)
        members = [] if scope is LookupScope.LOCAL else list(peers.peer_ids())
        unanswered = set(self._reachability.unlistable())
        if scope is LookupScope.LOCAL:
            unanswered &= {self._selector.me}
        nodes = [node for node in members if self._selector.is_available(node)][:FANOUT_MAX]
        answered: set[NodeId] = set()

        async def query_member(node: NodeId) -> SimilarityResult | None:
            with suppress(TimeoutError):
                async with aio.timeout(member_s):
                    response = await peers.find_similar(node, key, query, count, member_s, pooling, where)
                    if response is not None and not response.is_partial:
                        answered.add(node)
                    return _parse_response(response)
            return None

        local = self.index.search(key, query, count, wait_s, pooling, where)
        responses = await asyncio.gather(local, *map(query_member, nodes))
        result = _merge([response for response in responses if response is not None], count)
        result = replace(result, queried=len(unanswered.union(members)), responded=len(answered))
        digests, scope = [digest for digest, _ in result.found], LookupScope.CLUSTER if nodes else LookupScope.LOCAL
        labels = await self._labels.get_many(digests, payload.key.encoder, scope, LABEL_WAIT_SHARE * wait_s)
        if where is not None:
            labels = {digest: list(filter(where.matches, found)) for digest, found in labels.items()}
        unread_labels = len(digests) - len(labels) if result.responded == result.queried else 0
        return replace(result, labels=labels, unread=result.unread + unread_labels)


def _merge(results: list[SimilarityResult], count: int) -> SimilarityResult:
    """Combine the results of this node and its peers. `compared` counts an image once per node that holds it."""
    cosines: dict[bytes, float] = {}
    for result in results:
        for digest, cosine in result.found:
            if digest not in PROBE_DIGESTS:
                cosines[digest] = max(cosine, cosines.get(digest, cosine))
    compared, unread = sum(result.compared for result in results), sum(result.unread for result in results)
    return SimilarityResult(select_best(cosines, count), compared, unread)


def _parse_response(response: SimilarResult | None) -> SimilarityResult | None:
    """Convert a member's response to a result, passing None through."""
    if response is None:
        return None
    digests = (response.digests[at : at + DIGEST_BYTES] for at in range(0, len(response.digests), DIGEST_BYTES))
    return SimilarityResult(list(zip(digests, response.cosines, strict=True)), response.compared, response.unread)
