"""Asks the members which of them run an encoder or have features of it, only when something depends on the answer.

That is rare: when a name fits several encoders, when features of another length come, or before forgetting an encoder.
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

# A member answers from memory, so within a round trip. A slower one is not worth a user's wait.
ASK_TIMEOUT_S = 0.5
ASKED_AT_ONCE = 16
USERS_MAX = 256


@dataclass(frozen=True, slots=True)
class InUse:
    """The encoders that members `run`, and those of which they `held` features, by the digests of their identities."""

    run: frozenset[bytes]
    held: frozenset[bytes]
    is_all_run: bool
    """Whether each member that answered named the encoder that it runs; nodes of the first release do not."""
    is_all: bool
    """Whether every member has answered, and named the encoder that it runs."""


class EncoderUses:
    """Asks the members on behalf of one node."""

    def __init__(self, versions: Versions, store: Tiers, links: Links) -> None:
        self._versions = versions
        self._store = store
        self._links = links
        self._users: dict[bytes, NodeId] = {}  # for each encoder, a member that uses it or may use it

    async def is_used(self, encoder: EncoderIdentity) -> bool:
        """Whether any member may run `encoder`, or any member or the cloud may have features of it."""
        digest = encoder.digest
        if self._versions.registry.uses(digest) or not self._store.is_disk_open:
            return True
        user = self._users.get(digest)
        if user is not None and user in self._links.nodes() and await self._ask(user, [digest]) != b"\0":
            return True
        self._users.pop(digest, None)
        said = await self.of([digest])
        return bool(said.run or said.held or not said.is_all) or await self._store.may_be_in_cloud(digest)

    async def of(self, encoders: Sequence[bytes]) -> InUse:
        """Which of `encoders` the members, this node included, run and have features of."""
        nodes, room = self._links.nodes(), asyncio.Semaphore(ASKED_AT_ONCE)

        async def ask(node: NodeId) -> bytes | None:
            async with room:
                return await self._ask(node, encoders)

        answers = await asyncio.gather(*map(ask, nodes))
        for node, flags in zip(nodes, answers, strict=True):
            users = (encoder for at, encoder in enumerate(encoders) if flags == b"" or (flags and flags[at]))
            self._users.update(dict.fromkeys(users, node))
        while len(self._users) > USERS_MAX:
            del self._users[next(iter(self._users))]
        answered = [flags for flags in (bytes(map(self._versions.registry.uses, encoders)), *answers) if flags]
        return InUse(
            frozenset(encoder for at, encoder in enumerate(encoders) if any(flags[at] & RUNS for flags in answered)),
            frozenset(encoder for at, encoder in enumerate(encoders) if any(flags[at] & HOLDS for flags in answered)),
            is_all_run=b"" not in answers,
            is_all=all(answers),
        )

    async def _ask(self, node: NodeId, encoders: Sequence[bytes]) -> bytes | None:
        """A byte of flags for each of `encoders`; empty if `node` runs a release without them, None if it is silent."""
        link = self._links.link(node) or await self._links.to(node, ASK_TIMEOUT_S)
        request = messages.Has([], round(ASK_TIMEOUT_S * 1000), list(encoders))
        answered = await link.ask(request, ASK_TIMEOUT_S) if link is not None else None
        if answered is None or not isinstance(answered.answer, messages.Held):
            return None
        return answered.answer.flags if len(answered.answer.flags) == len(encoders) else b""
