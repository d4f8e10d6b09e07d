"""Queries the members on demand for the encoders that they run or store features of.

This is rarely needed: when a name matches several encoders, when features arrive with a different dimension, and before
an encoder is removed from the registry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...protocol import messages
from ...protocol.messages import HOLDS, RUNS

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ..store.tiers import Tiers
    from ..validity.versions import Versions
    from .links import Links
    from .ring import NodeId

# Members respond from memory within a round trip. A user should not have to wait for a slower one.
ASK_TIMEOUT_S = 0.5
ASKED_AT_ONCE = 16
USERS_MAX = 256


@dataclass(frozen=True, slots=True)
class InUse:
    """The identity digests of the encoders that members are `running` or have `stored` features of."""

    run: frozenset[bytes]
    held: frozenset[bytes]
    is_all_run: bool
    """Whether every member that responded reported its encoder. Nodes of the first release do not."""
    is_all: bool
    """Whether every member responded and reported its encoder."""


class EncoderUses:
    """Determines which encoders are in use anywhere in the cluster."""

    def __init__(self, versions: Versions, store: Tiers, links: Links) -> None:
        self._versions = versions
        self._store = store
        self._links = links
        self._users: dict[bytes, NodeId] = {}  # One member that may use each encoder.

    async def is_used(self, encoder: EncoderIdentity) -> bool:
        """Return whether any member may be running `encoder`, or any member or the cloud may store its features."""
        digest = encoder.digest
        if self._versions.registry.uses(digest) or not self._store.is_disk_open:
            return True
        user = self._users.get(digest)
        if user is not None and user in self._links.nodes() and await self._ask(user, [digest]) != b"\0":
            return True
        self._users.pop(digest, None)
        usage = await self.of([digest])
        return bool(usage.run or usage.held or not usage.is_all) or await self._store.may_be_in_cloud(digest)

    async def of(self, encoders: Sequence[bytes]) -> InUse:
        """Query all members, including this node, and return which of `encoders` they run or store features of."""
        nodes, semaphore = self._links.nodes(), asyncio.Semaphore(ASKED_AT_ONCE)

        async def query_one(node: NodeId) -> bytes | None:
            async with semaphore:
                return await self._ask(node, encoders)

        responses = await asyncio.gather(*map(query_one, nodes))
        for node, flags in zip(nodes, responses, strict=True):
            users = (encoder for i, encoder in enumerate(encoders) if flags == b"" or (flags and flags[i]))
            self._users.update(dict.fromkeys(users, node))
        while len(self._users) > USERS_MAX:
            del self._users[next(iter(self._users))]
        reports = [flags for flags in (bytes(map(self._versions.registry.uses, encoders)), *responses) if flags]
        return InUse(
            frozenset(encoder for i, encoder in enumerate(encoders) if any(flags[i] & RUNS for flags in reports)),
            frozenset(encoder for i, encoder in enumerate(encoders) if any(flags[i] & HOLDS for flags in reports)),
            is_all_run=b"" not in responses,
            is_all=all(responses),
        )

    async def _ask(self, node: NodeId, encoders: Sequence[bytes]) -> bytes | None:
        """Return one byte of usage flags from `node` for each of `encoders`.

        Returns empty bytes if its release does not support the query, and None if it does not respond.
        """
        link = self._links.link(node) or await self._links.to(node, ASK_TIMEOUT_S)
        request = messages.Has([], round(ASK_TIMEOUT_S * 1000), list(encoders))
        response = await link.ask(request, ASK_TIMEOUT_S) if link is not None else None
        if response is None or not isinstance(response.answer, messages.Held):
            return None
        return response.answer.flags if len(response.answer.flags) == len(encoders) else b""
