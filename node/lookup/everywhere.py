"""Scatter-gather similarity search, in which each member searches its own entries."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from ...common.tasks import aside
from ...protocol.keys import DIGEST_BYTES
from .similar import READING_S, Similar

if TYPE_CHECKING:
    from ...protocol.messages import Alike
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..peers.peer_selector import Neighbourhood
    from .similar import Likeness

# The timeout per member, which bounds the delay from a hung one. Members respond with what they have indexed by then.
MEMBER_S = 2.0
# Each request may need a new connection.
ASKED_MAX = 64


async def similar_everywhere(
    likeness: Likeness, neighbourhood: Neighbourhood, payload: Payload, count: int, patience_s: float = READING_S
) -> Similar:
    """Return the `count` images in the cluster that are most similar to `payload`.

    Members on older releases do not respond. `compared` counts an image once per node that holds it.
    """
    key, mean = payload.key.packed, await aside(payload.nbytes, payload.mean)
    nodes = [node for node in neighbourhood.peers.others() if neighbourhood.may_ask(node)][:ASKED_MAX]
    member_s = min(MEMBER_S, patience_s)

    async def query_member(node: NodeId) -> Similar | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(member_s):
                return _read(await neighbourhood.peers.alike(node, key, mean, count, member_s))
        return None

    responses = await asyncio.gather(likeness.to(key, mean, count, patience_s), *map(query_member, nodes))
    results = [result for result in responses if result is not None]
    found: dict[bytes, float] = {}
    for result in results:
        for digest, cosine in result.found:
            found[digest] = max(cosine, found.get(digest, cosine))
    return Similar(
        sorted(found.items(), key=lambda item: (-item[1], item[0]))[:count],
        sum(result.compared for result in results),
        sum(result.unread for result in results),
        len(nodes),
        len(results) - 1,
    )


def _read(answer: Alike | None) -> Similar | None:
    """Convert a member's response to a result, passing None through."""
    if answer is None:
        return None
    digests = (answer.digests[at : at + DIGEST_BYTES] for at in range(0, len(answer.digests), DIGEST_BYTES))
    return Similar(list(zip(digests, answer.cosines, strict=True)), answer.compared, answer.unread)
