"""Scatter-gather similarity search, in which each member searches its own entries."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from ...common.tasks import offload_if_large
from ...compat import aio
from ...protocol.keys import DIGEST_BYTES
from ...protocol.pooling import Pooling, pool_payload
from .similarity_index import SimilarityResult

if TYPE_CHECKING:
    from ...protocol.messages import SimilarResult
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..peers.peer_selector import PeerSelector
    from .similarity_index import SimilarityIndex

# The timeout per member, which bounds the delay from a hung one. Members respond with what they have indexed by then.
MEMBER_TIMEOUT_S = 2.0
# Each request may need a new connection.
FANOUT_MAX = 64


async def search_cluster(
    similarity: SimilarityIndex, selector: PeerSelector, payload: Payload, count: int, wait_s: float, pooling: Pooling
) -> SimilarityResult:
    """Return up to `count` images that are most similar to `payload`, from this node and up to `FANOUT_MAX` members.

    `wait_s` limits the wait for local indexing and, capped at `MEMBER_TIMEOUT_S`, for each member. Members that are
    late, unhealthy or too old are skipped, so the result is partial if its `responded` is less than `queried`. Its
    `compared` counts an image once per node that holds it.
    """
    key, query = payload.key.packed, await offload_if_large(payload.nbytes, pool_payload, payload, pooling)
    members = list(selector.peers.peer_ids())
    nodes = [node for node in members if selector.is_available(node)][:FANOUT_MAX]
    member_s = min(MEMBER_TIMEOUT_S, wait_s)

    async def query_member(node: NodeId) -> SimilarityResult | None:
        with suppress(TimeoutError):
            async with aio.timeout(member_s):
                return _parse_response(await selector.peers.find_similar(node, key, query, count, member_s, pooling))
        return None

    responses = await asyncio.gather(similarity.search(key, query, count, wait_s, pooling), *map(query_member, nodes))
    results = [result for result in responses if result is not None]
    found: dict[bytes, float] = {}
    for result in results:
        for digest, cosine in result.found:
            found[digest] = max(cosine, found.get(digest, cosine))
    return SimilarityResult(
        sorted(found.items(), key=lambda item: (-item[1], item[0]))[:count],
        sum(result.compared for result in results),
        sum(result.unread for result in results),
        len(members),
        len(results) - 1,
    )


def _parse_response(response: SimilarResult | None) -> SimilarityResult | None:
    """Convert a member's response to a result, passing None through."""
    if response is None:
        return None
    digests = (response.digests[at : at + DIGEST_BYTES] for at in range(0, len(response.digests), DIGEST_BYTES))
    return SimilarityResult(list(zip(digests, response.cosines, strict=True)), response.compared, response.unread)
