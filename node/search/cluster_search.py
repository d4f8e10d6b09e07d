"""Scatter-gather similarity search, in which each member searches its own entries."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from ...common.tasks import offload_if_large
from ...compat import aio
from ...protocol.keys import DIGEST_BYTES
from ...protocol.messages.search import SIMILAR_DEPTH_MAX, SIMILAR_RESULTS_MAX
from ...protocol.pooling import Pooling, pool_payload
from ...protocol.probes import PROBE_DIGESTS
from ..lookup.results import LookupScope
from .index import SimilarityResult
from .vectors import select_best

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...protocol.labels import ImageLabel, LabelQuery
    from ...protocol.messages import SimilarResult
    from ...protocol.payload import Payload
    from ..discovery.node_id import NodeId
    from ..peers.peer_selector import PeerSelector
    from ..peers.reachability import Reachability
    from .index import SimilarityIndex
    from .label_store import LabelStore
    from .other_weights import OtherWeights

# The timeout per member, which bounds the delay from a hung one. Members respond with what they have indexed by then.
MEMBER_TIMEOUT_S = 2.0
# Each request may need a new connection.
FANOUT_MAX = 64
# The winners' labels may take this share of the caller's wait.
LABEL_WAIT_SHARE = 0.15
# While pruned images leave a search short of results, each round looks this many times deeper.
DEPTH_FACTOR = 4
# No further round starts with less than this share of the caller's wait.
ROUND_WAIT_SHARE_MIN = 0.1


class ClusterSimilarity:
    """Merges the best matches of this node and up to `FANOUT_MAX` members, and looks up their labels."""

    def __init__(
        self,
        index: SimilarityIndex,
        other_weights: OtherWeights,
        selector: PeerSelector,
        labels: LabelStore,
        reachability: Reachability,
    ) -> None:
        self._reachability = reachability
        self.index = index
        self._other_weights = other_weights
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

        Pruned images are replaced by the next best. Only this node can drop them, because the member that has an
        image may lack its label record. Places that cannot be filled within twice `wait_s` count as `unread`.
        """
        key, query = payload.key.packed, await offload_if_large(payload.nbytes, pool_payload, payload, pooling)
        peers, me, now = self._selector.peers, self._selector.me, asyncio.get_running_loop().time
        members = [] if scope is LookupScope.LOCAL else list(peers.peer_ids())
        unanswered = set(self._reachability.unlistable())
        if scope is LookupScope.LOCAL:
            unanswered &= {me}
        nodes = [node for node in members if self._selector.is_available(node)][:FANOUT_MAX]
        scope = LookupScope.CLUSTER if nodes else LookupScope.LOCAL
        ranking = _Ranking([me, *nodes], count)

        async def query_node(node: NodeId, round_s: float) -> None:
            if node == me:
                ranking.add(me, await self.search_locally(key, query, ranking.depth, round_s, pooling, where), 0)
                return
            member_s, offset, response = min(MEMBER_TIMEOUT_S, round_s), ranking.offset, None
            with suppress(TimeoutError):
                async with aio.timeout(member_s):
                    size = ranking.depth - offset
                    response = await peers.find_similar(node, key, query, size, member_s, pooling, where, offset)
            ranking.add(node, _parse_response(response), offset)
            if response is not None and response.is_partial:
                ranking.incomplete.add(node)

        ends_at, round_s = now() + 2 * wait_s, wait_s
        own_labels: list[ImageLabel] | None = None
        while True:
            await asyncio.gather(*(query_node(node, round_s) for node in ranking.unfinished))
            digests, labels_s = ranking.select_unchecked(), LABEL_WAIT_SHARE * round_s
            if own_labels is None:
                digests.append(payload.key.digest)
            labels = await self._labels.get_many(digests, payload.key.encoder, scope, labels_s)
            own_labels = labels.pop(payload.key.digest, own_labels) or []
            ranking.add_labels(labels)
            round_s = (ends_at - now()) / 2
            if round_s <= ROUND_WAIT_SHARE_MIN * wait_s or not ranking.deepen():
                break
        result = ranking.to_result(len(unanswered.union(members)), len(nodes) - len(ranking.incomplete), where)
        opening = [self._reachability.name if node == me else peers.name(node) for node in ranking.select_opening()]
        return replace(result, opening=opening, own_labels=own_labels)

    async def search_locally(
        self,
        key: bytes,
        query: NDArray[np.float32],
        count: int,
        wait_s: float,
        pooling: Pooling,
        where: LabelQuery | None,
    ) -> SimilarityResult:
        """Search this node's index, and look for labeled images that only other weights have, both within `wait_s`."""
        now = asyncio.get_running_loop().time
        deadline = now() + wait_s
        result = await self.index.search(key, query, count, wait_s, pooling, where)
        try:
            other = await self._other_weights.find(key[DIGEST_BYTES:], where, deadline - now())
        except TimeoutError:
            return replace(result, unread=max(1, result.unread))
        return result if other is None else replace(result, other_weights=other.digest)

    async def close(self) -> None:
        await self.index.close()
        await self._other_weights.close()


class _Ranking:
    """The best `depth` images of all nodes, of which a search returns the first `count` that are not pruned."""

    def __init__(self, nodes: list[NodeId], count: int) -> None:
        self.depth = count
        self.unfinished = nodes
        """The nodes that may have more images than they have returned."""
        self.incomplete: set[NodeId] = set()
        """The members whose images may be missing."""
        self._count = count
        self._cosines: dict[bytes, float] = {}
        self._latest: dict[NodeId, SimilarityResult] = {}
        self._labels: dict[bytes, list[ImageLabel]] = {}
        self._pruned: set[bytes] = set()

    @property
    def offset(self) -> int:
        """How many images members should skip. Older ones cannot, so it is 0 while one response can hold all."""
        return max(0, self.depth - SIMILAR_RESULTS_MAX)

    def add(self, node: NodeId, result: SimilarityResult | None, offset: int) -> None:
        """Record a node's images from `offset` to `depth`, or None if it did not respond."""
        if result is None:
            self.incomplete.add(node)
            self.unfinished.remove(node)
            return
        self._latest[node] = result
        if offset + len(result.found) < self.depth:
            self.unfinished.remove(node)
        for digest, cosine in result.found:
            if digest not in PROBE_DIGESTS:
                self._cosines[digest] = max(cosine, self._cosines.get(digest, cosine))

    def select_opening(self) -> list[NodeId]:
        """Return the nodes whose disks are still opening."""
        return [node for node, result in self._latest.items() if result.is_opening]

    def select_unchecked(self) -> list[bytes]:
        """Return the images whose labels have yet to be read, best first."""
        return [digest for digest, _ in self._select_unpruned() if digest not in self._labels]

    def add_labels(self, found: dict[bytes, list[ImageLabel] | None]) -> None:
        for digest, labels in found.items():
            if labels is None:
                self._pruned.add(digest)
            else:
                self._labels[digest] = labels

    def deepen(self) -> bool:
        """Increase `depth` and return True if another round is needed and allowed."""
        if not self._count_unfilled() or self.depth >= SIMILAR_DEPTH_MAX:
            return False
        if self.depth < SIMILAR_RESULTS_MAX:
            self.depth = min(DEPTH_FACTOR * self.depth, SIMILAR_RESULTS_MAX)
        else:
            self.depth += SIMILAR_RESULTS_MAX
        return True

    def to_result(self, queried: int, responded: int, where: LabelQuery | None) -> SimilarityResult:
        """Return the outcome of the search. `compared` counts an image once per node that holds it."""
        found = self._select_unpruned()[: self._count]
        labels = {digest: self._labels[digest] for digest, _ in found if digest in self._labels}
        if where is not None:
            labels = {digest: list(filter(where.matches, each)) for digest, each in labels.items()}
        compared = sum(result.compared for result in self._latest.values())
        unread = sum(result.unread for result in self._latest.values()) + self._count_unfilled()
        if responded == queried:
            unread += len(found) - len(labels)
        other_weights = max((result.other_weights for result in self._latest.values()), default=b"")
        return SimilarityResult(found, compared, unread, queried, responded, labels, other_weights=other_weights)

    def _select_unpruned(self) -> list[tuple[bytes, float]]:
        # Beyond `depth`, some node may have a better image that it has not returned yet.
        return [match for match in select_best(self._cosines, self.depth) if match[0] not in self._pruned]

    def _count_unfilled(self) -> int:
        """Return how many results are missing although a deeper search might find them."""
        has_more = bool(self.unfinished) or len(self._cosines) > self.depth
        if not self._pruned or not has_more:
            return 0
        return max(0, self._count - len(self._select_unpruned()))


def _parse_response(response: SimilarResult | None) -> SimilarityResult | None:
    """Convert a member's response to a result, passing None through."""
    if response is None:
        return None
    digests = (response.digests[at : at + DIGEST_BYTES] for at in range(0, len(response.digests), DIGEST_BYTES))
    found = list(zip(digests, response.cosines, strict=True))
    return SimilarityResult(
        found, response.compared, response.unread, is_opening=response.is_opening, other_weights=response.other_weights
    )
