"""Finds the features of one key on other nodes or in the cloud, and decides when to encode the image here instead.

Without an image, this node can only ask: the holders one after the other, the cheapest first, and the next one as soon
as one is late (hedged requests: Dean and Barroso, "The Tail at Scale", CACM 2013); then other nodes that have the key;
then the cloud. It says that nobody has the features only when all that may have them have answered (`found.py`).

With an image, this node asks only peers that are likely to answer sooner than its encoder (`peers/cost.py`). After a
tenth of an encode's time, it begins to encode as well; the first result is the answer, and the other is cancelled. It
delays the encode a little longer for a steady peer, and much longer only while another node encodes the same image and
should be done in time (`peers/leases.py`). It does not delay it for a cloud that would answer "not here" too late.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ...common.tasks import Tasks
from ...protocol.connection import COMING_S
from ...protocol.errors import DeadlyImage, EncoderUnavailable
from ...protocol.features import Source
from ..eviction.policy import NO_FACTS, Facts
from ..peers.cost import ENCODE_UNKNOWN_S
from ..peers.leases import Busy, Grant
from .found import FoundFeatures, Reach
from .unanswered import silent

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..peers.lease_coordinator import LeaseDesk
    from ..peers.peer_selector import Neighbourhood
    from ..store.tiers import Tiers

# How long all peers together may take when this node cannot encode: a LAN answers in milliseconds, a busy Wi-Fi in some
# hundred.
FETCH_TIMEOUT_S = 2.0
CLOUD_TIMEOUT_S = 5.0
# Lease length to request before our first encode: half of what other nodes would wait for it (`ENCODE_UNKNOWN_S`).
FIRST_ENCODE_S = ENCODE_UNKNOWN_S / 2


def _signal() -> asyncio.Future[None]:
    """An event that happens once; unlike asyncio.Event, `asyncio.wait` takes it without a task."""
    return asyncio.get_running_loop().create_future()


def _give(signal: asyncio.Future[None]) -> None:
    if not signal.done():
        signal.set_result(None)


@dataclass(slots=True, eq=False)
class Question:
    """One request, and how far its search and its encode have come."""

    key: FeatureKey
    wants: Callable[[Payload], bool]
    """Whether a payload may be the answer: its version is current, its shape right, its fidelity enough."""
    reach: Reach
    started: float
    ahead: int = 0
    """How many images the encoder must finish first."""
    can_encode: bool = False
    hold_until: float = 0.0
    """When to begin the encode at the latest."""
    begun: asyncio.Future[None] = field(default_factory=_signal)
    """Done when the encode should begin at once."""
    facts: Facts = NO_FACTS
    """What the eviction policy learns about the features."""
    encoded: asyncio.Future[None] = field(default_factory=_signal)
    """Done when this node has made the features; a peer that sends some now has them from here."""
    granted_by: NodeId | None = None
    """The owner that granted this node the lease to encode."""
    answered: set[NodeId] = field(default_factory=set)
    """The nodes that have answered, if only that they lack the key."""

    def begin(self) -> None:
        """Begin the encode without further delay."""
        _give(self.begun)

    def made(self) -> None:
        """Note that this node has encoded the image."""
        _give(self.encoded)


class _EncodeNow(Exception):
    """Encode now: the lease holder will be too late."""


class Search:
    """Looks for one key beyond this device."""

    def __init__(
        self,
        neighbourhood: Neighbourhood,
        desk: LeaseDesk,
        store: Tiers,
        *,
        name: str,
        now: Callable[[], float],
    ) -> None:
        self._neighbourhood = neighbourhood
        self._costs = neighbourhood.costs
        self._desk = desk
        self._store = store
        self._name = name
        self._now = now

    async def find(self, question: Question) -> FoundFeatures | None:
        """The features from a peer or the cloud, when this node cannot encode them; None if nobody has them.

        Unanswered when some that may have them do not answer.
        """
        packed = question.key.packed
        deadline = question.started + FETCH_TIMEOUT_S
        holders = self._neighbourhood.by_cost(self._neighbourhood.holders(packed))
        found = await self._in_turn(question, holders, deadline) or await self._further(question, deadline)
        if found is None:
            self._check_all_answered(packed, question.answered)
        return found

    async def find_or_make(
        self, question: Question, make: Callable[[], Coroutine[Any, Any, FoundFeatures]]
    ) -> FoundFeatures:
        """The features from a peer, the cloud or `make`, which begins when none of the others answers soon enough."""
        question.can_encode = True
        question.hold_until = question.started + self._costs.patience_s(question.ahead)
        looking = asyncio.ensure_future(self._look_around(question))
        making: asyncio.Task[FoundFeatures] | None = None
        try:
            while not (looking.done() or question.begun.done()) and (left_s := question.hold_until - self._now()) > 0:
                waited: set[asyncio.Future[Any]] = {looking, question.begun}
                await asyncio.wait(waited, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            if looking.done() and (found := looking.result()) is not None:
                return found
            making = asyncio.ensure_future(make())
            if not looking.done():
                await asyncio.wait({looking, making}, return_when=asyncio.FIRST_COMPLETED)
                if not making.done() and (found := looking.result()) is not None:
                    return found
            try:
                made = await making
            except (DeadlyImage, EncoderUnavailable):  # another node may still have the features
                if (found := await looking) is None:
                    raise
                return found
            if made.source is Source.ENCODER:
                question.granted_by = None  # the lease ends when the owner has its copy
            return made
        finally:
            for task in (looking, making):
                if task is not None:
                    task.cancel()
            if question.granted_by is not None:
                self._desk.give_back(question.granted_by, question.key.packed)

    async def who_has(self, key: bytes) -> NodeId | None:
        """A node that confirms that it has `key`, or None if all deny it; moves no features. Unanswered."""
        answered: set[NodeId] = set()
        nodes = [node for node in self._neighbourhood.may_have(key) if self._neighbourhood.may_ask(node)]
        havers = await self._havers(key, nodes, self._now() + FETCH_TIMEOUT_S, answered)
        if not havers:
            self._check_all_answered(key, answered)
        return next(iter(havers), None)

    def _check_all_answered(self, key: bytes, answered: Collection[NodeId]) -> None:
        near = self._neighbourhood
        if missing := [node for node in near.may_have(key) if node not in answered]:
            raise silent([near.peers.name(node) for node in missing])

    # -- where it may be ----------------------------------------------------------------------------------------

    async def _look_around(self, question: Question) -> FoundFeatures | None:
        """Like `find`, but asks only nodes that are likely to answer sooner than the encoder."""
        packed = question.key.packed
        owner = self._neighbourhood.owner(packed)
        try:
            if owner == self._neighbourhood.me and (found := await self._claim(question, owner)) is not None:
                return found
            holders = self._neighbourhood.worth_asking(self._neighbourhood.holders(packed), question.ahead)
            found = await self._in_turn(question, holders, self._useless_at(question))
            return found or await self._further(question, self._useless_at(question))
        except _EncodeNow:
            return None

    async def _further(self, question: Question, deadline: float) -> FoundFeatures | None:
        """Ask members that said that they hold the key, then those whose key lists are unknown, then the cloud."""
        packed = question.key.packed
        believed = self._neighbourhood.believed(packed)
        asked = self._neighbourhood.holders(packed)
        others = self._neighbourhood.unlisted(without=asked)
        if question.can_encode:
            believed = self._neighbourhood.worth_asking(believed, question.ahead)
            others = self._neighbourhood.worth_asking(others, question.ahead)
        else:
            believed = self._neighbourhood.by_cost(believed)
        if believed and (found := await self._in_turn(question, believed, deadline)) is not None:
            return found
        while others and self._now() < deadline:
            havers = await self._havers(packed, others, deadline, question.answered)
            if (found := await self._in_turn(question, havers, deadline)) is not None:
                return found
            asked += others
            others = [] if question.can_encode else self._neighbourhood.unlisted(without=asked)
        if question.reach is not Reach.ANY:
            return None
        if not question.can_encode:
            payload = await self._store.get_from_cloud(packed, CLOUD_TIMEOUT_S, facts=question.facts)
        elif (left_s := deadline - self._now()) > 0:
            if self._now() + self._store.cloud_miss_s > question.hold_until:
                question.begin()  # the cloud's "not here" would come too late to wait for it
            instead_s = self._costs.encode_s(question.ahead)
            payload = await self._store.get_from_cloud(packed, left_s, instead_s=instead_s, facts=question.facts)
        else:
            return None
        return self._checked(question, payload, Source.CLOUD, self._name)

    async def _havers(
        self, key: bytes, nodes: Sequence[NodeId], deadline: float, answered: set[NodeId]
    ) -> list[NodeId]:
        """Those of `nodes` that have `key`; returns as soon as one confirms it, without waiting for the others.

        Adds to `answered` those that deny it.
        """
        left_s = deadline - self._now()

        async def has(node: NodeId) -> NodeId | None:
            held = await self._neighbourhood.has(node, [key], left_s)
            if held is not None and not held:
                answered.add(node)
            return node if held else None

        asking = [asyncio.ensure_future(has(node)) for node in nodes]
        try:
            for answer in asyncio.as_completed(asking):
                if (node := await answer) is not None:
                    return [node, *(other for other in self._said_yes(asking) if other != node)]
            return []
        finally:
            for task in asking:
                task.cancel()

    @staticmethod
    def _said_yes(asking: Sequence[asyncio.Task[NodeId | None]]) -> list[NodeId]:
        answers = (task.result() for task in asking if task.done())
        return [node for node in answers if node is not None]

    async def _in_turn(self, question: Question, nodes: Sequence[NodeId], deadline: float) -> FoundFeatures | None:
        """Ask the first node, and the next when one lacks the key or is late; the first good answer wins."""
        waiting = deque(nodes)
        asked_nodes: list[NodeId] = []
        asking: Tasks[FoundFeatures | None] = Tasks()
        try:
            while waiting or asking:
                until = max(deadline, self._useless_at(question)) if question.can_encode else deadline
                if (patience_s := until - self._now()) <= 0:
                    if question.can_encode or not any(map(self._neighbourhood.peers.is_sending, asked_nodes)):
                        return None
                    waiting.clear()
                    patience_s = COMING_S
                if waiting:
                    node = waiting.popleft()
                    asked_nodes.append(node)
                    asking.start(self._ask(question, node, patience_s))
                    if waiting:
                        patience_s = min(patience_s, self._costs.hedge_after_s(node))
                asked = tuple(asking)
                await asyncio.wait(asked, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
                for task in asked:
                    if task.done() and (found := task.result()) is not None:
                        return found
            return None
        finally:
            asking.cancel()

    # -- one of them --------------------------------------------------------------------------------------------

    async def _ask(self, question: Question, node: NodeId, timeout_s: float) -> FoundFeatures | None:
        if question.can_encode:
            hold_s = self._costs.hold_s(self._now(), node, question.ahead)
            question.hold_until = max(question.hold_until, question.started + hold_s)
        if question.can_encode and node == self._neighbourhood.owner(question.key.packed):
            return await self._claim(question, node, timeout_s)
        reply = await self._neighbourhood.get(node, question.key.packed, timeout_s)
        if reply is not None:
            question.answered.add(node)
        return self._from_peer(question, node, reply.payload if reply is not None else None)

    async def _claim(self, question: Question, owner: NodeId, timeout_s: float = 0.0) -> FoundFeatures | None:
        """Ask the owner for the features; if another node is encoding them, wait for it if it should be in time."""
        packed = question.key.packed
        encode_s = self._costs.encode_s(question.ahead)
        encode_s = FIRST_ENCODE_S if encode_s is None else encode_s
        has_waited = False
        while True:
            reply = await self._desk.ask(owner, packed, encode_s, timeout_s)
            if reply is not None and isinstance(reply.lease, Grant):
                question.granted_by = owner
            if reply is None or not isinstance(reply.lease, Busy):
                break
            timeout_s = self._costs.lease_wait_s(
                self._now() - question.started, reply.lease.expected_s, owner, question.ahead
            )
            if timeout_s <= 0:
                raise _EncodeNow
            has_waited = True
            question.hold_until = max(question.hold_until, self._now() + timeout_s)
            # When the other node is late, this one encodes too, and either may be first.
            payload = await self._desk.wait_at(owner, packed, timeout_s + encode_s, question.begin)
            if (made := self._from_peer(question, owner, payload)) is not None:
                return made
            # The other node died or gave up. If there is time left, ask which node encodes now.
            if (timeout_s := question.hold_until - self._now()) <= 0 or question.begun.done():
                return await self._late(question, owner, encode_s)
        found = self._from_peer(question, owner, reply.payload if reply is not None else None)
        if found is None and has_waited:
            return await self._late(question, owner, encode_s)
        return found

    async def _late(self, question: Question, owner: NodeId, encode_s: float) -> FoundFeatures | None:
        """Begin to encode here, and take the owner's features if they come before that is done.

        The node that was encoding may only seem lost and be done soon: on a lossy link, more often than not.
        """
        question.begin()
        packed = question.key.packed
        left_s = self._useless_at(question) - self._now()
        if question.granted_by is None:  # without any lease, the owner would answer at once and not wait
            reply = await self._desk.ask(owner, packed, encode_s, left_s)
            if reply is not None and isinstance(reply.lease, Grant):
                question.granted_by = owner
            if reply is not None and (found := self._from_peer(question, owner, reply.payload)) is not None:
                return found
            left_s = self._useless_at(question) - self._now()
        waiting = asyncio.ensure_future(self._desk.wait_at(owner, packed, max(0.0, left_s), lambda: None))
        waited: set[asyncio.Future[Any]] = {waiting, question.encoded}
        try:
            await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
            payload = waiting.result() if waiting.done() else None
        finally:
            waiting.cancel()
        if (found := self._from_peer(question, owner, payload)) is None:
            raise _EncodeNow
        return found

    def _from_peer(self, question: Question, node: NodeId, payload: Payload | None) -> FoundFeatures | None:
        if node == self._neighbourhood.me:
            return self._checked(question, payload, Source.MEMORY, self._name)
        return self._checked(question, payload, Source.PEER, self._neighbourhood.peers.name(node))

    def _checked(self, question: Question, payload: Payload | None, source: Source, node: str) -> FoundFeatures | None:
        if payload is None or not question.wants(payload):
            return None
        return FoundFeatures(payload, source, node)

    def _useless_at(self, question: Question) -> float:
        """When this node's own encode should be done, so that a later answer is of no use."""
        begins_at = max(question.started + self._costs.patience_s(question.ahead), question.hold_until)
        return begins_at + (self._costs.encode_s(question.ahead) or FETCH_TIMEOUT_S)
