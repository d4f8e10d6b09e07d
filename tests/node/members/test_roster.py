"""How a node reacts to messages of others. It dials nobody: the network has no other host."""

from __future__ import annotations

import logging
import random
from typing import cast

import numpy as np
import pytest
from edgecache.common.network.peer_protocol import PeerProtocol
from edgecache.common.stats import Stats
from edgecache.node.eviction.lru import LRU
from edgecache.node.members.introduction import Introduction
from edgecache.node.members.membership import Member
from edgecache.node.members.roster import Roster
from edgecache.node.store.memory.memory import MemoryStore
from edgecache.node.store.tiers import Tiers
from edgecache.node.validity.admission import Validity
from edgecache.node.validity.conversions import Conversions
from edgecache.node.validity.retention import Retention
from edgecache.node.validity.sweep import Sweep
from edgecache.node.validity.versions import Versions
from edgecache.node.validity.write_order import WriteOrder
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.consistency.checker import numbered_key, numbered_payload
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

CAPACITY = 1 << 20
ENCODER = EncoderIdentity.declared("mine", "1")


class Follows:
    """Writes down what the rest of a node would hear."""

    def __init__(self) -> None:
        self.heard: list[str] = []

    def member_is_there(self, member: Member) -> None:
        self.heard.append(f"{member.id} is there")

    def member_is_away(self, member: Member) -> None:
        self.heard.append(f"{member.id} is away")

    def probe_answered(self, node: str, round_trip_s: float) -> None:
        self.heard.append(f"{node} answered")

    def has_caught_up(self) -> None:
        self.heard.append("caught up")


class Dialler:
    """The connection of a peer that has dialled this node."""

    remote_host = "10.0.0.9"

    def __init__(self) -> None:
        self.reason = ""

    def close(self, reason: str = "") -> None:
        self.reason = reason


class Room:
    """The roster of a node called `me`."""

    def __init__(self, *, is_cloud: bool = False) -> None:
        self.follows = Follows()
        self.versions = Versions()
        self.store = Tiers(MemoryStore(CAPACITY, LRU()))
        validity = Validity(self.versions, WriteOrder(random.Random(1)), Conversions(()), Retention())
        introduction = Introduction(
            "me", "b", "me", cluster="home", http=("me", 7440), capacity_bytes=CAPACITY, abilities=0
        )
        introduction.listens_at(("me", 7441))
        self.network = InMemoryNetwork()
        self.roster = Roster(
            introduction,
            self.network.host("me"),
            store=self.store,
            validity=validity,
            sweep=Sweep(validity, self.store),
            listener=self.follows,
            stats=Stats(),
            seed="0",
            tells_loopback=False,
            is_cloud=is_cloud,
        )
        self.roster.introduce()

    def greets(self, node: str, boot: str = "b", port: int = 7441) -> str:
        """Why the connection of `node` is closed; "" where it stays."""
        dialler = Dialler()
        self.roster.greeted(cast(PeerProtocol, dialler), hello(node, boot, port))
        return dialler.reason


def hello(node: str, boot: str = "b", port: int = 7441) -> messages.Hello:
    return messages.Hello(1, "home", node, boot, node, "", port, "", 0, CAPACITY)


def member(node: str, state: int = 0, incarnation: int = 0) -> messages.Member:
    return messages.Member(node, "b", node, f"host of {node}", 7441, "", 0, CAPACITY, incarnation, state)


@in_virtual_time
async def test_the_node_follows_as_members_come_and_say_goodbye(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    room = Room()
    room.roster.sync.has_synced = True
    room.roster.heard_state(messages.State([member("a"), member("c")], [], []))
    room.roster.heard_state(messages.State([member("a", incarnation=1)], [], []))
    assert room.follows.heard == ["a is there", "c is there", "caught up", "a is there", "caught up"]
    assert caplog.text.count("'a' at host of a:7441 is alive") == 1
    assert room.roster.membership.size == 3
    for _ in range(2):  # it says so over each connection, and in a datagram
        room.roster.left(hello("a"))
    assert room.follows.heard[5:] == ["a is away"]
    assert caplog.text.count("is left") == 1
    room.roster.left(hello("nobody has heard of it"))
    assert len(room.follows.heard) == 6
    await room.roster.close()


@in_virtual_time
async def test_features_of_a_version_that_a_peer_says_is_old_are_dropped() -> None:
    room = Room()
    room.versions.registry.learn(ENCODER)
    key = FeatureKey(digest_of(b"image"), ENCODER)
    assert room.store.put(payloads.encode(np.ones((4, 8), np.float32), key))
    room.roster.heard_state(messages.State([], [], [messages.CurrentVersion("mine", "2", 1)]))
    assert key.packed not in room.store
    assert room.follows.heard == []  # that was not all that the peer knows
    await room.roster.close()


@in_virtual_time
async def test_removals_from_before_a_node_came_take_one_line_of_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "edgecache")
    room = Room()
    for number in (1, 2):
        room.store.put(numbered_payload(numbered_key(number), 1))
        room.roster.sync.respond_to_legacy(messages.RemovedPart(number, [numbered_key(number).digest], [1], [0]))
    room.roster.heard_state(messages.State([member("a")], [], []))
    assert [line for line in caplog.messages if "deleted" in line] == [
        "dropped 2 features that were deleted or replaced through other members"
    ]
    await room.roster.close()


@pytest.mark.parametrize(("boot", "is_newer"), [("a", True), ("c", False)])
@in_virtual_time
async def test_of_two_nodes_with_one_id_the_newer_hears_that_it_is_a_twin(boot: str, is_newer: bool) -> None:
    room = Room()
    assert room.greets("me", boot) == "this node has the same id"
    assert room.roster.twin.is_set() == is_newer
    await room.roster.close()


@in_virtual_time
async def test_a_node_that_dials_itself_is_no_twin() -> None:
    room = Room()
    assert room.greets("me")
    assert not room.roster.twin.is_set()
    await room.roster.close()


@in_virtual_time
async def test_a_cloud_node_refuses_members_and_serves_callers_without_a_port() -> None:
    room = Room(is_cloud=True)
    assert "cloud node" in room.greets("a")
    assert room.greets("a", port=0) == ""
    await room.roster.close()


@pytest.mark.parametrize("row", [(bytes(32), 0), (bytes(32), -1), (bytes(64), 2**53 + 1), (bytes(33), 1)])
@in_virtual_time
async def test_invalid_tombstone_is_refused(row):
    room = Room()
    with pytest.raises(RemoteProtocolError, match="invalid tombstone"):
        room.roster.sync.merge([row])
    await room.roster.close()
