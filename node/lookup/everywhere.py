"""Finds pictures like another one on this node and on the other members, each of which looks through its own."""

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

# What a member may take. It answers then from what it has read, so one that hangs costs a user no more than this.
MEMBER_S = 2.0
# Each question may take a new connection.
ASKED_MAX = 64


async def similar_everywhere(
    likeness: Likeness, neighbourhood: Neighbourhood, payload: Payload, count: int, patience_s: float = READING_S
) -> Similar:
    """The `count` pictures whose features are nearest to `payload`, among those on this node and on other members.

    Members of older releases do not answer. A picture that several nodes hold counts on each in `compared`.
    """
    key, mean = payload.key.packed, await aside(payload.nbytes, payload.mean)
    nodes = [node for node in neighbourhood.peers.others() if neighbourhood.may_ask(node)][:ASKED_MAX]
    member_s = min(MEMBER_S, patience_s)

    async def ask(node: NodeId) -> Similar | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(member_s):
                return _read(await neighbourhood.peers.alike(node, key, mean, count, member_s))
        return None

    answered = await asyncio.gather(likeness.to(key, mean, count, patience_s), *map(ask, nodes))
    answers = [answer for answer in answered if answer is not None]
    found: dict[bytes, float] = {}
    for answer in answers:
        for digest, cosine in answer.found:
            found[digest] = max(cosine, found.get(digest, cosine))
    return Similar(
        sorted(found.items(), key=lambda one: (-one[1], one[0]))[:count],
        sum(answer.compared for answer in answers),
        sum(answer.unread for answer in answers),
        len(nodes),
        len(answers) - 1,
    )


def _read(answer: Alike | None) -> Similar | None:
    if answer is None:
        return None
    digests = (answer.digests[at : at + DIGEST_BYTES] for at in range(0, len(answer.digests), DIGEST_BYTES))
    return Similar(list(zip(digests, answer.cosines, strict=True)), answer.compared, answer.unread)
