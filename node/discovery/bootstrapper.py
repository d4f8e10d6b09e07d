"""Makes first contact with seeds, saved peers, nodes discovered by mDNS and nodes that dialed this one.

After the first handshake, gossip spreads the new member and datagram probes track its liveness (`prober.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...common.discovery.candidates import PeerCandidate
from ...common.network.base import KeyMismatch, format_address
from ...common.network.names import NameNotResolved
from ...common.tasks import spawn
from ...compat import aio
from .connection_pool import SMALL_FLEET_MAX

if TYPE_CHECKING:
    from ...common.network.base import Address
    from ...common.network.peer_connection import PeerConnection
    from .connection_pool import ConnectionPool
    from .membership import Membership
    from .node_id import NodeId

# With exponential backoff, a node that is just starting is reached within a second, and one that is off costs little.
REDIAL_INITIAL_S = 0.1
REDIAL_MAX_S = 30.0
GIVE_UP_AFTER_S = 3600.0
TARGETS_MAX = 256
CONCURRENT_DIALS_MAX = 8
CONCURRENT_SAVED_DIALS_MAX = 4  # A separate limit, because a relocated device has many unreachable saved peers.
# Replaces either limit beyond `SMALL_FLEET_MAX` candidates. One success is enough, because gossip does the rest.
CONCURRENT_FLEET_DIALS_MAX = 2
# A new node discovers all members at the same time. It dials a few immediately and staggers the rest until one of them
# has sent the member list.
IMMEDIATE_DIALS = 2
JOIN_STAGGER_S = 0.02
# All members also discover the new node, so each waits a random time before dialing. Few end up dialing, because the
# rumor from the first handshake reaches 300 members in a second.
JITTER_PER_MEMBER_S = 0.1
JITTER_MAX_S = 30.0
SEED_RECHECK_S = 30.0

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _DialTarget:
    """The dialing state of one candidate address."""

    candidate: PeerCandidate
    is_seed: bool
    is_saved: bool
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    node: NodeId = ""
    last_error: str = ""
    """The reason for the last failed dial, or an empty string after a success."""
    is_unresolved: bool = False
    """Whether the last dial failed because the name did not resolve."""
    give_up_at: float = 0.0
    is_queued: bool = False
    timer: asyncio.TimerHandle | None = None
    """Delays the first dial, which gossip often makes unnecessary in the meantime."""
    task: asyncio.Task[None] | None = None

    def cancel(self) -> None:
        """Cancel the scheduled or running dial."""
        if self.timer is not None:
            self.timer.cancel()
        if self.task is not None:
            self.task.cancel()


class PeerBootstrapper:
    """Dials candidate addresses, with backoff, until the nodes behind them are members."""

    def __init__(
        self,
        membership: Membership,
        connections: ConnectionPool,
        rng: random.Random,
        on_connected: Callable[[PeerConnection], Awaitable[object]],
    ) -> None:
        """Create a bootstrapper that awaits `on_connected` after the first handshake with each candidate."""
        self._membership = membership
        self._connections = connections
        self._rng = rng
        self._on_connected = on_connected
        self._targets: dict[Address, _DialTarget] = {}
        self._semaphores = {
            False: asyncio.Semaphore(CONCURRENT_DIALS_MAX),
            True: asyncio.Semaphore(CONCURRENT_SAVED_DIALS_MAX),
        }
        self._fleet_semaphores = {kind: asyncio.Semaphore(CONCURRENT_FLEET_DIALS_MAX) for kind in self._semaphores}
        self._is_closed = False

    def add_candidate(self, candidate: PeerCandidate, *, is_seed: bool = False, is_saved: bool = False) -> None:
        """Schedule a dial to `candidate` unless it is already a member. A full table evicts its oldest non-seed.

        `is_seed` marks a configured address, which is rechecked indefinitely. `is_saved` marks a peer from an earlier
        run, whose dials have a separate concurrency limit. If the table holds only seeds and is full, the candidate is
        ignored.
        """
        if self._is_closed or (not is_seed and self._match_member(candidate)):
            return
        target = self._targets.get(candidate.address)
        if target is not None and target.is_queued and target.is_saved and not is_saved:
            self._targets.pop(candidate.address).cancel()  # It is back, so it must not wait for the absent ones.
        elif target is not None:
            target.wake.set()
            return
        if len(self._targets) >= TARGETS_MAX and not self._evict_oldest():
            return
        target = _DialTarget(candidate, is_seed, is_saved)
        self._targets[candidate.address] = target
        jitter_s = 0.0 if is_seed else self._max_jitter_s()
        if jitter_s:
            loop = asyncio.get_running_loop()
            target.timer = loop.call_later(self._rng.uniform(0.0, jitter_s), self._start, target)
        else:
            self._start(target)

    def retry_all(self) -> None:
        """Redial all targets without waiting for their backoff. Call this after a network change."""
        for target in self._targets.values():
            target.wake.set()

    def describe_unresolved_seeds(self) -> list[str]:
        """Return the error of each seed whose name did not resolve at its last dial."""
        return [target.last_error for target in self._targets.values() if target.is_seed and target.is_unresolved]

    def _start(self, target: _DialTarget) -> None:
        """Start dialing `target`, or drop it if it has joined in the meantime."""
        target.timer = None
        if self._check_joined(target):
            del self._targets[target.candidate.address]
        else:
            target.task = spawn(self._dial_until_joined(target))

    def _match_member(self, candidate: PeerCandidate) -> bool:
        """Return whether `candidate` is this node or a member in the ring, and record a member's alternate address."""
        if candidate.id == self._membership.me:
            return candidate.boot == self._membership.boot
        member = self._membership.get(candidate.id)
        if member is None or not member.is_in_ring:
            return False
        if not candidate.boot:
            return member.peer == candidate.address
        if member.boot != candidate.boot:
            return False
        self._membership.add_alternate_address(member, candidate.address)  # This is tried if the current address fails.
        return True

    def _evict_oldest(self) -> bool:
        """Evict the oldest target that is not a seed, and return whether there was one."""
        oldest = next((target for target in self._targets.values() if not target.is_seed), None)
        if oldest is None:
            return False
        oldest.cancel()
        del self._targets[oldest.candidate.address]
        return True

    async def _dial_until_joined(self, target: _DialTarget) -> None:
        """Dial `target` with backoff until it responds or `GIVE_UP_AFTER_S` passes.

        Seeds are rechecked indefinitely.
        """
        loop = asyncio.get_running_loop()
        redial_s, target.give_up_at = REDIAL_INITIAL_S, loop.time() + GIVE_UP_AFTER_S
        try:
            while not self._is_closed and (target.is_seed or loop.time() < target.give_up_at):
                has_joined = self._check_joined(target) or await self._dial(target)
                if has_joined and not target.is_seed:
                    return
                if has_joined:
                    redial_s = REDIAL_INITIAL_S
                    await asyncio.sleep(SEED_RECHECK_S)
                    continue
                # Rediscovery cuts the backoff short, but not this minimum delay, because announcements can be forged.
                await asyncio.sleep(REDIAL_INITIAL_S)
                target.wake.clear()
                with contextlib.suppress(TimeoutError):
                    await aio.wait_for(target.wake.wait(), redial_s * self._rng.uniform(0.8, 1.2))
                redial_s = min(2 * redial_s, REDIAL_MAX_S)
        finally:
            if self._targets.get(target.candidate.address) is target:
                del self._targets[target.candidate.address]

    @contextlib.asynccontextmanager
    async def _take_turn(self, target: _DialTarget) -> AsyncIterator[None]:
        """Wait until the limits on concurrent dials admit `target`."""
        nodes = {each.candidate.id for each in self._targets.values() if each.is_saved == target.is_saved}
        async with contextlib.AsyncExitStack() as turns:
            target.is_queued = True
            if len(nodes) > SMALL_FLEET_MAX and not target.is_seed:
                await turns.enter_async_context(self._fleet_semaphores[target.is_saved])
            await turns.enter_async_context(self._semaphores[target.is_saved])
            target.is_queued = False
            yield

    def _max_jitter_s(self) -> float:
        """Return the maximum random delay before a first dial, during which gossip may make the dial unnecessary."""
        if self._membership.in_ring_ids:
            return min(JITTER_MAX_S, JITTER_PER_MEMBER_S * self._membership.size)
        return max(0, len(self._targets) - IMMEDIATE_DIALS) * JOIN_STAGGER_S

    def _check_joined(self, target: _DialTarget) -> bool:
        """Return whether the node at `target` is already in the cluster, so that it need not be dialed."""
        if target.node == self._membership.me:
            return self._membership.size > 1  # While alone, retry: the name may now resolve to other nodes too.
        if target.node:
            member = self._membership.get(target.node)
            return member is not None and member.is_in_ring
        return not target.is_seed and self._match_member(target.candidate)

    async def _dial(self, target: _DialTarget) -> bool:
        """Dial `target` once, await `on_connected` for a new connection, and return whether it has joined."""
        address = target.candidate.address
        try:  # A slow lookup must not hold a turn. The dial reuses its result.
            hosts = await self._connections.resolve(address[0])
        except NameNotResolved as error:
            self._record_failure(target, error)
            return False
        async with self._take_turn(target):
            if self._check_joined(target):
                return True
            try:
                connection, is_new = await self._connections.dial(address)
            except (OSError, TimeoutError, ValueError) as error:
                self._record_failure(target, error)
                return False
            target.node = connection.hello.id
            target.last_error = ""
            target.is_unresolved = False
            if target.is_seed:
                self._dial_other_addresses(hosts, address[1], connection.address[0])
            if is_new:
                await self._on_connected(connection)
        return True

    def _record_failure(self, target: _DialTarget, error: Exception) -> None:
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        is_unresolved = isinstance(error, NameNotResolved)
        # Without a name service, timeouts alternate with the failure of the lookup that they have left running.
        is_repeated = reason == target.last_error or (is_unresolved and target.is_unresolved)
        if not (target.is_saved or is_repeated):
            _log.info("no node at %s: %s", format_address(target.candidate.address), reason)
        target.last_error = reason
        target.is_unresolved = is_unresolved
        if isinstance(error, KeyMismatch) and self._membership.size == 1:  # Health reports only recent refusals.
            target.give_up_at = asyncio.get_running_loop().time() + GIVE_UP_AFTER_S

    def _dial_other_addresses(self, hosts: Sequence[str], port: int, reached_host: str) -> None:
        """Dial the other `hosts` of a seed's name, whose nodes may not know each other."""
        for host in hosts:
            if host != reached_host:
                self.add_candidate(PeerCandidate("", "", "", (host, port)))

    async def close(self) -> None:
        """Cancel all dials and wait for them to finish."""
        self._is_closed = True
        for target in self._targets.values():
            target.cancel()
        tasks = [target.task for target in self._targets.values() if target.task is not None]
        await asyncio.gather(*tasks, return_exceptions=True)
