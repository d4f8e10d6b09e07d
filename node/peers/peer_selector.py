"""Chooses which peers to query and measures their responses."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, TypeVar

from ...common.network.breaker import Breaker
from .cost import PEERS_MAX
from .peers import Peers, Reply

if TYPE_CHECKING:
    from ...protocol import messages
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..members.ring_history import RingHistory
    from .cost import Costs

_T = TypeVar("_T")

# How many members to ask whose key lists are unknown (`members/directory.py`): after a start, or where datagrams do not
# pass.
OTHERS_ASKED_MAX = 32
# A cancelled question counts as a failure after this many times the expected answer time. Before that it does not
# count: another peer was quicker.
LATE_FACTOR = 2.0


class Neighbourhood:
    """Chooses among the other members, and times every question to them."""

    def __init__(
        self,
        me: NodeId,
        *,
        peers: Peers,
        rings: RingHistory,
        costs: Costs,
        rng: random.Random,
        now: Callable[[], float],
    ) -> None:
        self.me = me
        self.peers = peers
        self.rings = rings
        self.costs = costs
        self._rng = rng
        self._now = now
        self._breakers: dict[NodeId, Breaker] = {}

    # -- choosing nodes -----------------------------------------------------------------------------------------

    def holders(self, key: bytes) -> list[NodeId]:
        """The nodes that should have `key`: its owner and replicas on the ring, without this node."""
        return [node for node in self.rings.ring().holders(key) if node != self.me]

    def believed(self, key: bytes) -> list[NodeId]:
        """Other nodes that say that they hold `key`, or that should have it from before the members changed."""
        holders = self.rings.ring().holders(key)
        nodes = dict.fromkeys((*self.peers.believed(key), *self.rings.former_holders(key)))
        return [node for node in nodes if node not in holders and node != self.me and self.may_ask(node)]

    def unlisted(self, without: Sequence[NodeId] = ()) -> list[NodeId]:
        """Members whose key lists are unknown, to ask when holders and believed holders lack a key."""
        worth_it = (node for node in self.peers.unlisted() if node not in without and self.may_ask(node))
        return list(islice(worth_it, OTHERS_ASKED_MAX))

    def may_have(self, key: bytes) -> list[NodeId]:
        """Every other member that may have `key`, whether or not it is expected to answer.

        Members that are dead or have left are not among them.
        """
        ring = self.rings.ring()
        nodes = (
            *ring.holders(key), *self.peers.believed(key), *self.rings.former_holders(key), *self.peers.unlisted()
        )  # fmt: skip
        return [node for node in dict.fromkeys(nodes) if node != self.me and node in ring.virtual_nodes]

    def may_ask(self, node: NodeId) -> bool:
        """Whether `node` is expected to answer at all."""
        breaker = self._breakers.get(node)
        return self.peers.is_healthy(node) and (breaker is None or breaker.would_allow(self._now()))

    def worth_asking(self, nodes: Sequence[NodeId], ahead: int) -> list[NodeId]:
        """Those of `nodes` from which to fetch is cheaper than to encode here behind `ahead` others; cheapest first."""
        return self.costs.worth_asking(self._now(), [node for node in nodes if self.may_ask(node)], ahead)

    def by_cost(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        """`nodes`, the cheapest first, without those that are not expected to answer; all of them if none is."""
        expected = [node for node in nodes if self.may_ask(node)]
        return self.costs.cheapest_first(self._now(), expected or nodes)

    def owner(self, key: bytes) -> NodeId | None:
        """The node that grants the lease to encode `key`: the first holder that may be asked, perhaps this node."""
        return next((node for node in self.rings.ring().holders(key) if node == self.me or self.may_ask(node)), None)

    def is_owner(self, key: bytes) -> bool:
        """Whether the ring names this node first for `key`."""
        return self.rings.ring().holders(key)[0] == self.me

    def late_after_s(self, node: NodeId) -> float:
        """The time after which a small answer from `node` is late."""
        return LATE_FACTOR * self.costs.hedge_after_s(node)

    def is_back(self, node: NodeId) -> None:
        """`node` was away and has returned: forget its earlier failures."""
        self._breakers.pop(node, None)
        self.costs.is_back(node)

    # -- questions ----------------------------------------------------------------------------------------------

    async def get(self, node: NodeId, key: bytes, timeout_s: float) -> Reply | None:
        """Ask `node` for `key`."""
        return await self._watched(node, self.peers.get(node, key, timeout_s), _bytes_of_reply, is_fetch=True)

    async def claim(self, node: NodeId, key: bytes, encode_s: float, timeout_s: float) -> Reply | None:
        """Ask the owner `node` for `key`, or for the lease to make it."""
        return await self._watched(
            node, self.peers.claim(node, key, encode_s, timeout_s), _bytes_of_reply, is_fetch=True
        )

    async def get_many(self, node: NodeId, keys: Sequence[bytes], timeout_s: float) -> dict[bytes, Payload | None]:
        """Ask `node` for `keys`: the payload of each, or None for "not here", as far as it has answered."""
        return await self._watched(node, self.peers.get_many(node, keys, timeout_s), _bytes_of_batch) or {}

    async def has(self, node: NodeId, keys: Sequence[bytes], timeout_s: float) -> set[bytes] | None:
        """Ask `node` which of `keys` it has; None if it does not answer."""
        return await self._watched(node, self.peers.has(node, keys, timeout_s), _no_bytes)

    async def put(self, node: NodeId, payload: Payload, age_s: float, timeout_s: float) -> bool:
        """Store `payload` on `node`; whether it kept it."""
        response = await self.replicate(node, payload, age_s, timeout_s)
        return response is not None and response.count > 0

    async def replicate(
        self, node: NodeId, payload: Payload, age_s: float, timeout_s: float, previous: int | None = None
    ) -> messages.Applied | None:
        """Like `put`, but return the node's response."""
        return await self._watched(node, self.peers.put(node, payload, age_s, timeout_s, previous), _unknown)

    async def _watched(
        self,
        node: NodeId,
        question: Awaitable[_T | None],
        size: Callable[[_T], tuple[int, int] | None],
        *,
        is_fetch: bool = False,
    ) -> _T | None:
        """Await `question` and record how `node` did; `size` gives the bytes and the payloads of an answer."""
        started = self._now()
        breaker = self._breaker(node)
        breaker.allows(started)  # the caller has decided to ask; if the breaker was open, this is its trial
        try:
            answer = await question
        except BaseException:  # usually cancelled; whatever it is, a trial that never ends would be the last one
            now = self._now()
            if now - started > LATE_FACTOR * self.costs.fetch_s(node):
                self.costs.failed(now, node, now - started, is_fetch=is_fetch)
                breaker.failed(now)
            else:
                breaker.gave_up(now)
            raise
        now = self._now()
        if answer is None or (isinstance(answer, Reply) and answer.is_wrong):
            self.costs.failed(now, node, now - started, is_fetch=is_fetch)
            breaker.failed(now)
            return answer
        breaker.succeeded()
        if (came := size(answer)) is not None:
            nbytes, payloads = came
            self.costs.answered(now, node, now - started, nbytes, payloads)
        return answer

    def _breaker(self, node: NodeId) -> Breaker:
        breaker = self._breakers.get(node)
        if breaker is None:
            if len(self._breakers) >= PEERS_MAX:
                del self._breakers[next(iter(self._breakers))]
            breaker = self._breakers[node] = Breaker(self._rng)
        return breaker


def _bytes_of_reply(reply: Reply) -> tuple[int, int]:
    return (reply.payload.nbytes, 1) if reply.payload is not None else (0, 0)


def _bytes_of_batch(batch: dict[bytes, Payload | None]) -> tuple[int, int]:
    payloads = [payload for payload in batch.values() if payload is not None]
    return sum(payload.nbytes for payload in payloads), len(payloads)


def _no_bytes(answer: object) -> tuple[int, int]:
    return 0, 0


def _unknown(answer: object) -> None:
    """No size: the time of such an answer says nothing about small questions or fetches."""
