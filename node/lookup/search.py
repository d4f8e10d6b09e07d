"""Searches peers and the cloud for one key, and decides when to encode locally instead.

Without an image, the node queries the replicas, cheapest first, and adds the next one as soon as one is late (hedged
requests: Dean and Barroso, "The Tail at Scale", CACM 2013). It then tries other nodes that have the key, and finally
the cloud. It reports a miss only once every node that may hold the key has responded (`inconclusive.py`).

With an image, the node queries only peers that are likely to beat its encoder (`peers/cost.py`). After a tenth of the
encode time it also starts encoding. The first result wins, and the other task is canceled. The encode is delayed
slightly longer for a peer with stable latency, and much longer only while another node is encoding the same image and
should finish in time (`peers/leases.py`). It is not delayed for a cloud that would report a miss too late.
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

# The total timeout for peers when this node cannot encode. A LAN responds in milliseconds, and busy Wi-Fi in a few
# hundred.
FETCH_TIMEOUT_S = 2.0
CLOUD_TIMEOUT_S = 5.0
# The lease duration to request before the first encode has been timed: half of what other nodes would wait.
FIRST_ENCODE_S = ENCODE_UNKNOWN_S / 2


def _signal() -> asyncio.Future[None]:
    """Create a one-shot event. Unlike `asyncio.Event`, it can be passed to `asyncio.wait` without a task."""
    return asyncio.get_running_loop().create_future()


def _give(signal: asyncio.Future[None]) -> None:
    """Set a one-shot event unless it is already set."""
    if not signal.done():
        signal.set_result(None)


@dataclass(slots=True, eq=False)
class Question:
    """The state that the search and the local encode of one request share."""

    key: FeatureKey
    wants: Callable[[Payload], bool]
    """Tests whether a payload has a current version, the right shape and enough fidelity."""
    reach: Reach
    started: float
    ahead: int = 0
    """How many images the encoder must finish first."""
    can_encode: bool = False
    hold_until: float = 0.0
    """The latest time at which to start encoding."""
    begun: asyncio.Future[None] = field(default_factory=_signal)
    """Set when the encode should start immediately."""
    facts: Facts = NO_FACTS
    """Hints for the eviction policy."""
    encoded: asyncio.Future[None] = field(default_factory=_signal)
    """Set when the local encode has finished. Any features that a peer sends afterwards originated here."""
    granted_by: NodeId | None = None
    """The owner that granted this node the lease to encode."""
    answered: set[NodeId] = field(default_factory=set)
    """The nodes that have responded, including those that reported a miss."""

    def begin(self) -> None:
        """Signal that the local encode should start immediately."""
        _give(self.begun)

    def made(self) -> None:
        """Signal that the local encode has finished."""
        _give(self.encoded)


class _EncodeNow(Exception):
    """Aborts the search because the lease holder will not finish in time."""


class Search:
    """Searches peers and the cloud for a single key."""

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
        """Return the features from a peer or the cloud, or None on a miss. Use this when encoding is not an option.

        Raises `InconclusiveMiss` if a node that may hold the key does not respond.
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
        """Return the features from a peer, the cloud or `compute`, which starts if the search misses or is slow."""
        question.can_encode = True
        question.hold_until = question.started + self._costs.patience_s(question.ahead)
        searching = asyncio.ensure_future(self._look_around(question))
        computing: asyncio.Task[FoundFeatures] | None = None
        try:
            while (
                not (searching.done() or question.begun.done())
                and (remaining_s := question.hold_until - self._now()) > 0
            ):
                events: set[asyncio.Future[Any]] = {searching, question.begun}
                await asyncio.wait(events, timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
            if searching.done() and (found := searching.result()) is not None:
                return found
            computing = asyncio.ensure_future(make())
            if not searching.done():
                await asyncio.wait({searching, computing}, return_when=asyncio.FIRST_COMPLETED)
                if not computing.done() and (found := searching.result()) is not None:
                    return found
            try:
                computed = await computing
            except (DeadlyImage, EncoderUnavailable):  # Another node may still have the features.
                if (found := await searching) is None:
                    raise
                return found
            if computed.source is Source.ENCODER:
                question.granted_by = None  # The lease ends when the owner receives its replica.
            return computed
        finally:
            for task in (searching, computing):
                if task is not None:
                    task.cancel()
            if question.granted_by is not None:
                self._desk.give_back(question.granted_by, question.key.packed)

    async def who_has(self, key: bytes) -> NodeId | None:
        """Return a peer that holds `key`, or None, without transferring the features.

        Raises `InconclusiveMiss` if a node that may hold the key does not respond.
        """
        responded: set[NodeId] = set()
        nodes = [node for node in self._neighbourhood.may_have(key) if self._neighbourhood.may_ask(node)]
        confirmed = await self._havers(key, nodes, self._now() + FETCH_TIMEOUT_S, responded)
        if not confirmed:
            self._check_all_answered(key, responded)
        return next(iter(confirmed), None)

    def _check_all_answered(self, key: bytes, answered: Collection[NodeId]) -> None:
        """Raise `InconclusiveMiss` if a node that may hold `key` is not in `responded`."""
        selector = self._neighbourhood
        if missing := [node for node in selector.may_have(key) if node not in answered]:
            raise silent([selector.peers.name(node) for node in missing])

    # -- search order -------------------------------------------------------------------------------------------

    async def _look_around(self, question: Question) -> FoundFeatures | None:
        """Search only the sources that are likely to beat the local encoder.

        Return None if the caller should encode.
        """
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
        """Try members that list the key, then members whose key lists are unknown, and then the cloud."""
        packed = question.key.packed
        listed = self._neighbourhood.believed(packed)
        queried = self._neighbourhood.holders(packed)
        others = self._neighbourhood.unlisted(without=queried)
        if question.can_encode:
            listed = self._neighbourhood.worth_asking(listed, question.ahead)
            others = self._neighbourhood.worth_asking(others, question.ahead)
        else:
            listed = self._neighbourhood.by_cost(listed)
        if listed and (found := await self._in_turn(question, listed, deadline)) is not None:
            return found
        while others and self._now() < deadline:
            confirmed = await self._havers(packed, others, deadline, question.answered)
            if (found := await self._in_turn(question, confirmed, deadline)) is not None:
                return found
            queried += others
            others = [] if question.can_encode else self._neighbourhood.unlisted(without=queried)
        if question.reach is not Reach.ANY:
            return None
        if not question.can_encode:
            payload = await self._store.get_from_cloud(packed, CLOUD_TIMEOUT_S, facts=question.facts)
        elif (remaining_s := deadline - self._now()) > 0:
            if self._now() + self._store.cloud_miss_s > question.hold_until:
                question.begin()  # A cloud miss would arrive too late to wait for.
            encode_s = self._costs.encode_s(question.ahead)
            payload = await self._store.get_from_cloud(packed, remaining_s, instead_s=encode_s, facts=question.facts)
        else:
            return None
        return self._checked(question, payload, Source.CLOUD, self._name)

    async def _havers(
        self, key: bytes, nodes: Sequence[NodeId], deadline: float, answered: set[NodeId]
    ) -> list[NodeId]:
        """Query `nodes` concurrently, and return the confirmed holders of `key` as soon as there is one.

        Nodes that report a miss are added to `responded`.
        """
        remaining_s = deadline - self._now()

        async def probe(node: NodeId) -> NodeId | None:
            present = await self._neighbourhood.has(node, [key], remaining_s)
            if present is not None and not present:
                answered.add(node)
            return node if present else None

        probes = [asyncio.ensure_future(probe(node)) for node in nodes]
        try:
            for completed in asyncio.as_completed(probes):
                if (node := await completed) is not None:
                    return [node, *(other for other in self._said_yes(probes) if other != node)]
            return []
        finally:
            for task in probes:
                task.cancel()

    @staticmethod
    def _said_yes(asking: Sequence[asyncio.Task[NodeId | None]]) -> list[NodeId]:
        """Return the nodes whose completed probes found the key."""
        results = (task.result() for task in asking if task.done())
        return [node for node in results if node is not None]

    async def _in_turn(self, question: Question, nodes: Sequence[NodeId], deadline: float) -> FoundFeatures | None:
        """Query `nodes` in order, adding the next after a miss or a delay. Return the first valid result, or None."""
        waiting = deque(nodes)
        queried: list[NodeId] = []
        in_flight: Tasks[FoundFeatures | None] = Tasks()
        try:
            while waiting or in_flight:
                until = max(deadline, self._useless_at(question)) if question.can_encode else deadline
                if (wait_s := until - self._now()) <= 0:
                    if question.can_encode or not any(map(self._neighbourhood.peers.is_sending, queried)):
                        return None
                    waiting.clear()
                    wait_s = COMING_S
                if waiting:
                    node = waiting.popleft()
                    queried.append(node)
                    in_flight.start(self._ask(question, node, wait_s))
                    if waiting:
                        wait_s = min(wait_s, self._costs.hedge_after_s(node))
                tasks = tuple(in_flight)
                await asyncio.wait(tasks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    if task.done() and (found := task.result()) is not None:
                        return found
            return None
        finally:
            in_flight.cancel()

    # -- requests to one peer -----------------------------------------------------------------------------------

    async def _ask(self, question: Question, node: NodeId, timeout_s: float) -> FoundFeatures | None:
        """Request the features from `node`. If this node can encode and `node` owns the key, also claim the lease."""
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
        """Request the features or the encode lease from `owner`, waiting if another node holds the lease.

        Raises `_EncodeNow` if the lease holder will not finish in time.
        """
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
            # If the lease holder is late, this node also encodes, and the first result wins.
            payload = await self._desk.wait_at(owner, packed, timeout_s + encode_s, question.begin)
            if (result := self._from_peer(question, owner, payload)) is not None:
                return result
            # The lease holder died or gave up. If there is time left, claim the lease again.
            if (timeout_s := question.hold_until - self._now()) <= 0 or question.begun.done():
                return await self._late(question, owner, encode_s)
        found = self._from_peer(question, owner, reply.payload if reply is not None else None)
        if found is None and has_waited:
            return await self._late(question, owner, encode_s)
        return found

    async def _late(self, question: Question, owner: NodeId, encode_s: float) -> FoundFeatures | None:
        """Start the local encode, and return the owner's features if they arrive first.

        Raises `_EncodeNow` otherwise.

        On a lossy link, a lease holder that appears lost is more often than not about to finish.
        """
        question.begin()
        packed = question.key.packed
        remaining_s = self._useless_at(question) - self._now()
        if question.granted_by is None:  # Without an active lease, the owner would respond without waiting.
            reply = await self._desk.ask(owner, packed, encode_s, remaining_s)
            if reply is not None and isinstance(reply.lease, Grant):
                question.granted_by = owner
            if reply is not None and (found := self._from_peer(question, owner, reply.payload)) is not None:
                return found
            remaining_s = self._useless_at(question) - self._now()
        waiting = asyncio.ensure_future(self._desk.wait_at(owner, packed, max(0.0, remaining_s), lambda: None))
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
        """Wrap a payload from `node`, which may be this node, as a result. Return None if it is missing or invalid."""
        if node == self._neighbourhood.me:
            return self._checked(question, payload, Source.MEMORY, self._name)
        return self._checked(question, payload, Source.PEER, self._neighbourhood.peers.name(node))

    def _checked(self, question: Question, payload: Payload | None, source: Source, node: str) -> FoundFeatures | None:
        """Wrap `payload` as a result, or return None if it is missing or the request does not accept it."""
        if payload is None or not question.wants(payload):
            return None
        return FoundFeatures(payload, source, node)

    def _useless_at(self, question: Question) -> float:
        """Return when the local encode is expected to finish, after which a peer's response is useless."""
        begins_at = max(question.started + self._costs.patience_s(question.ahead), question.hold_until)
        return begins_at + (self._costs.encode_s(question.ahead) or FETCH_TIMEOUT_S)
