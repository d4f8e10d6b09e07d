"""Several real nodes in one process on an in-memory network: `async with Cluster(3) as cluster`."""

from __future__ import annotations

import asyncio
import random
from array import array
from collections.abc import Callable, Sequence
from hashlib import sha256
from types import TracebackType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..common.discovery.interfaces import OwnAddresses
from ..common.network.base import Address
from ..node.identity import Identity
from ..node.machine import Machine
from ..node.members.membership import State
from ..node.node import Node
from ..node.peers.offers import Delegate
from ..node.settings import Settings
from ..node.store.memory.memory import MemoryStore
from ..node.store.tier import Cloud, DiskTier
from ..node.validity.write_log import WriteLog
from ..protocol import payload as payloads
from ..protocol.conversion import Conversion
from ..protocol.errors import UndecodableImage
from ..protocol.fingerprints import fingerprint
from ..protocol.keys import EncoderIdentity, FeatureKey, digest_of
from ..protocol.messages import CUT, IMAGES, ORDERED, PAYLOAD_2
from ..protocol.payload import Payload
from .machines.discovery import InMemoryDiscovery, Lan
from .machines.links import LINKS, Link
from .machines.modelled import Description, DeviceEncoder
from .machines.network import InMemoryNetwork
from .machines.virtual_time import hour_of_the_day

PEER_PORT = 7441
EPOCH_S = 1_800_000_000  # The Unix time at which virtual time starts.
# Devices switched on at the same moment; the others follow one by one. If a hundred start without knowing any other,
# each calls each, which took 8.1 s to simulate instead of 5.2.
AT_ONCE_MAX = 32
START_GAP_S = 0.05


class ModelledEncoder:
    """Takes time like an encoder, and makes features that depend only on the image (`settings.LocalEncoder`)."""

    def __init__(self, encode_s: float = 0.06, tokens: int = 4, dim: int = 8, version: str = "1") -> None:
        fingerprint = sha256(f"modelled {tokens}x{dim}".encode()).digest()
        self.known = Description(EncoderIdentity("modelled", version, fingerprint), (tokens, dim))
        self.encoded: list[bytes] = []
        self._encode_s = encode_s
        self._shape = (tokens, dim)

    @property
    def is_finishing(self) -> bool:
        """Always False: it stops at once."""
        return False

    async def start(self) -> None:
        """Do nothing: there is no model to load."""

    async def described(self) -> Description:
        """Its description, known at once."""
        return self.known

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Features (tokens, dim) drawn from the image's digest; UndecodableImage for an empty one."""
        if not image:
            raise UndecodableImage("an empty image")
        await asyncio.sleep(self._encode_s)
        self.encoded.append(image)
        generator = np.random.default_rng(int.from_bytes(digest_of(image)[:8], "little"))
        return generator.standard_normal(self._shape, dtype=np.float32)

    async def close(self) -> None:
        """Do nothing: there is no process to end."""


class Cluster:
    """`nodes` members of one cluster that have met, each on its own host `n0`, `n1`, …"""

    def __init__(
        self,
        size: int,
        *,
        ids: Sequence[str] = (),
        seed: int = 0,
        copies: int = 2,
        memory_bytes: int = 64 * 1024 * 1024,
        spares_disk: bool = False,
        disk: Callable[[int], DiskTier | None] = lambda index: None,
        cloud: Callable[[int], Cloud | None] = lambda index: None,
        encoder: Callable[[int], ModelledEncoder | DeviceEncoder | None] = lambda index: ModelledEncoder(),
        link: Callable[[int], Link] = lambda index: LINKS["lan"],
        memory: Callable[[int], MemoryStore | None] = lambda index: None,
        pack: Callable[[int], Callable[..., Payload]] = lambda index: payloads.encode,
        conversions: Sequence[Conversion] = (),
        delegate: Delegate = Delegate.AUTO,
        is_secured: bool = False,
        abilities: int = CUT | PAYLOAD_2 | IMAGES,
        write_log: Callable[[int], WriteLog | None] = lambda index: None,
        can_move: bool = False,
        **settings: Any,
    ) -> None:
        """The nodes have `ids`, or random ones. The functions get a device's number and return its part.

        With `can_move`, each listens on every address, as a device must that gets others. `settings` go to `Settings`.

        `memory_bytes` sizes the usual memory tier. The usual `abilities` exclude coding: it takes processor time, which
        virtual time does not show. `is_secured` is only what the nodes are told: nothing is encrypted.
        """
        self.network = InMemoryNetwork(seed=seed)
        self.nodes: list[Node] = []
        self.encoders: list[ModelledEncoder | DeviceEncoder | None] = []
        self.clock_errors_s: dict[int, float] = {}
        """How far the wall clock of each device is ahead."""
        self._size = size
        self._ids = ids
        self._seed = seed
        self._copies = copies
        self._memory_bytes = memory_bytes
        self._spares_disk = spares_disk
        self._encoder = encoder
        self._disk = disk
        self._cloud = cloud
        self._link = link
        self._memory = memory
        self._pack = pack
        self._conversions = conversions
        self._delegate = delegate
        self._is_secured = is_secured
        self._abilities = abilities
        self._write_log = write_log
        self._settings = settings
        self._can_move = can_move
        self._lan = Lan()
        self._rng = random.Random(f"{seed}:cluster")
        self._boots = 0
        self._moves = 0
        self._down: set[int] = set()

    async def __aenter__(self) -> Cluster:
        for index in range(self._size):
            await self.join(node_id=self._ids[index] if index < len(self._ids) else None)
            if index >= AT_ONCE_MAX:
                await asyncio.sleep(START_GAP_S)
        await self.until(self.has_met)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for node in self.nodes:
            await node.stop()
            node.store.check()
            node.membership.check()
            node.order.tombstones.check()

    async def join(
        self,
        *,
        node_id: str | None = None,
        cluster: str = "simulated",
        discovery: bool = True,
        seeds: Sequence[Address] = (),
    ) -> Node:
        """Start another node, and return without waiting until it has met the others."""
        index = len(self.nodes)
        self.encoders.append(self._encoder(index))
        node_id = node_id or f"{self._rng.getrandbits(128):032x}"
        self.nodes.append(await self._start(index, node_id, cluster, discovery, seeds))
        return self.nodes[-1]

    async def restart(self, index: int) -> Node:
        """Restart a crashed node with its id, its disk and an empty memory."""
        self.nodes[index] = await self._start(index, self.nodes[index].id)
        self._down.discard(index)
        return self.nodes[index]

    async def crash(self, index: int) -> None:
        """Kill the node like kill -9."""
        self._down.add(index)
        self._lan.leave(self.network.host(f"n{index}"))
        self.network.crash(f"n{index}")
        await self.nodes[index].stop()

    def move(self, index: int) -> None:
        """Give the device an address that no device has had yet; only in a cluster that `can_move`."""
        assert self._can_move
        self._moves += 1
        host = self.network.host(f"n{index}")
        self.network.move(host.name, f"{host.name}.{self._moves}")
        self._lan.moved(host)

    async def leave(self, index: int) -> None:
        """Stop the node like SIGTERM: it hands over sole copies first."""
        self._down.add(index)
        await self.nodes[index].leave()

    async def _start(
        self,
        index: int,
        node_id: str,
        cluster: str = "simulated",
        discovery: bool = True,
        seeds: Sequence[Address] = (),
    ) -> Node:
        self._boots += 1
        now = asyncio.get_running_loop().time
        host = self.network.host(f"n{index}", self._link(index))
        listen_host = "0.0.0.0" if self._can_move else host.name
        node = Node(
            Settings(
                name=f"n{index}",
                cluster=cluster,
                copies=self._copies,
                memory_bytes=self._memory_bytes,
                spares_disk=self._spares_disk,
                peer_listen=(listen_host, PEER_PORT),
                http=(listen_host, 7440),
                seeds=tuple(seeds),
                is_secured=self._is_secured,
                delegate=self._delegate,
                abilities=self._abilities | ORDERED,
                **self._settings,
            ),
            Identity(node_id, f"{self._boots:032x}", None, 0),
            Machine(
                network=host,
                own_addresses=lambda: OwnAddresses((host.address,), frozenset((host.address,))),
                discovery=InMemoryDiscovery(self._lan, host) if discovery else None,
                encoder=self.encoders[index],
                seed=str(self._seed),
                hour=hour_of_the_day,
                disk=self._disk(index),
                cloud=self._cloud(index),
                memory=self._memory(index),
                pack=self._pack(index),
                conversions=self._conversions,
                write_log=self._write_log(index),
                wall=lambda: EPOCH_S + now() + self.clock_errors_s.get(index, 0.0),
                uptime=now,
            ),
        )
        await node.start()
        return node

    def has_met(self) -> bool:
        """Whether every running node knows all others, and none believes that a stopped one is alive."""
        running = [node for index, node in enumerate(self.nodes) if self.is_running(index)]
        ids = {node.id for node in running}
        return all(node.membership.size == len(running) for node in running) and all(
            {m.id for m in node.membership.all() if m.state is State.ALIVE} == ids - {node.id} for node in running
        )

    def has_found(self) -> bool:
        """Whether every running node calls each other one where it is."""
        running = [node for index, node in enumerate(self.nodes) if self.is_running(index)]
        at = {node.id: self.network.host(node.name).address for node in running}
        return all(member.peer[0] == at[member.id] for node in running for member in node.membership.in_ring())

    def has_told(self) -> bool:
        """Whether every running node knows exactly the keys of each node that it follows."""
        running = [node for index, node in enumerate(self.nodes) if self.is_running(index)]
        keys = {node.id: node.store.keys() for node in running}
        held = {id: array("I", sorted({fingerprint(key) for key in mine})) for id, mine in keys.items()}
        return all(
            node.directory.fingerprints(other.id) == held[other.id]
            for node in running
            for other in running
            if node is not other and node.directory.is_followed(other.id, len(running))
        )

    def is_running(self, index: int) -> bool:
        """Whether the device's node has neither crashed nor left."""
        return index not in self._down

    def key(self, image: bytes) -> FeatureKey:
        """The key of an image's features from the modelled encoder."""
        own = next(encoder for encoder in self.encoders if encoder is not None)
        return FeatureKey(digest_of(image), own.known.identity)

    async def until(self, condition: Callable[[], bool], timeout_s: float = 60.0) -> float:
        """Let time pass until `condition` holds, and return the seconds that took. TimeoutError."""
        loop = asyncio.get_running_loop()
        started = loop.time()
        while not condition():
            if loop.time() - started > timeout_s:
                raise TimeoutError(f"not within {timeout_s} s (seed {self._seed})")
            await asyncio.sleep(0.01)
        return loop.time() - started
