"""Tests for responses to peer requests."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from edgecache.node.serving import responder as limits
from edgecache.node.serving import response as answers
from edgecache.node.serving.response import PeerResponse
from edgecache.protocol import messages, payload
from edgecache.protocol.errors import CorruptPayload, RemoteProtocolError
from edgecache.protocol.frames import HEAD_BYTES_MAX
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.messages import DID_NOT_FIT, HOLDS, KEYS_MAX, NOT_STORED, RUNS
from edgecache.protocol.payload import Payload

from tests.cluster import LocalNode
from tests.fakes import OWN, FakeTier

MINE = EncoderIdentity.declared("mine", "1")
PEER = messages.Hello(1, "home", "peer", "boot", "peer", "10.0.0.9", 7441, "", 0, 2**30)


class Room:
    """Sends requests directly to a node's responder."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.responder, self.store, self.stats, self.versions = node.responder, node.store, node.stats, node.versions
        self.disk = node.store.disk.tier

    def ask(self, request: messages.Message, blob: bytes | memoryview = b"") -> PeerResponse:
        answer = self.responder.respond(PEER, request, memoryview(blob))
        assert isinstance(answer, PeerResponse)
        return answer

    async def ask_later(self, request: messages.Message) -> PeerResponse:
        answer = self.responder.respond(PEER, request, memoryview(b""))
        assert not isinstance(answer, PeerResponse)
        return await answer

    def holds(self, *images: bytes) -> list[Payload]:
        made = [features(image) for image in images]
        assert all(self.store.put(payload) for payload in made)
        return [self.store.peek(payload.key.packed) for payload in made]


def features(image: bytes, encoder: EncoderIdentity = OWN) -> Payload:
    array = np.full((4, 8), float(len(image)), np.float32)
    return payload.encode(array, FeatureKey(digest_of(image), encoder))


@pytest.fixture
async def room(cluster) -> Room:
    return Room(await cluster.start(disk=FakeTier()))


async def test_a_payload_in_memory_is_sent_without_a_copy(room: Room) -> None:
    (held,) = room.holds(b"a")
    message, blob, blob_bytes = room.ask(messages.Get(held.key.packed))
    assert (message, blob_bytes) == (messages.Found(), held.nbytes)
    assert len(blob) == 1
    assert np.shares_memory(np.frombuffer(blob[0], np.uint8), np.frombuffer(held.data, np.uint8))
    assert room.stats.bytes_out == held.nbytes


async def test_peers_of_the_first_release_get_payloads_that_they_can_read(room: Room) -> None:
    unequal = np.random.default_rng(1).standard_normal((40, 64)) * np.geomspace(1, 1e4, 64)
    newer = payload.encode(unequal, FeatureKey(digest_of(b"a"), OWN))
    noted = payload.encode(unequal, FeatureKey(digest_of(b"b"), OWN), note={"prompt": "?"})
    assert all(map(room.store.put, (newer, noted)))
    keys = [newer.key.packed, noted.key.packed]

    def reads_as_first_release(blob: object) -> bool:
        given = payload.parse(bytes(blob))  # type: ignore[call-overload]
        return given.is_version_1 and np.allclose(given.array(), newer.array(), rtol=1e-3)

    assert reads_as_first_release(room.ask(messages.Get(keys[0])).blob[0])
    assert room.ask(messages.Get(keys[1])).message == messages.Missing()  # without its note it would go on from there
    message, blob, _ = room.ask(messages.BatchGet(keys))
    assert isinstance(message, messages.Batch)
    assert (message.sizes[1], reads_as_first_release(blob[0])) == (NOT_STORED, True)
    able = msgspec.structs.replace(PEER, capabilities=messages.PAYLOAD_2)
    for held in (newer, noted):
        answer = room.responder.respond(able, messages.Get(held.key.packed), memoryview(b""))
        assert isinstance(answer, PeerResponse)
        assert bytes(answer.blob[0]) == bytes(held.data)


async def test_partial_transfer_is_resumed(room: Room) -> None:
    (held,) = room.holds(b"a")
    same = bytes(held.data[: payload.PAYLOAD_TAG_BYTES])
    for ask in (
        lambda begun: messages.Get(held.key.packed, 0, begun),
        lambda b: messages.Claim(held.key.packed, 5, 0, b),
    ):
        message, blob, blob_bytes = room.ask(ask(messages.ResumePoint(100, same)))
        assert (message, blob_bytes) == (messages.Found(100), held.nbytes - 100)
        assert bytes(blob[0]) == bytes(held.data[100:])
        for begun in (
            messages.ResumePoint(100, bytes(16)),
            messages.ResumePoint(held.nbytes, same),
            messages.ResumePoint(2**31, same),
        ):
            answer = room.ask(ask(begun))
            assert (answer.message, answer.blob_bytes) == (messages.Found(), held.nbytes)


@pytest.mark.parametrize("key", [b"", bytes(63), bytes(64), bytes(65), b"../../etc/passwd"])
async def test_absent_key_returns_missing(room: Room, key: bytes) -> None:
    room.holds(b"a")
    assert room.ask(messages.Get(key)) == PeerResponse(messages.Missing())


async def test_batch_sizes_follow_request_order(room: Room) -> None:
    a, b = room.holds(b"a", b"bb")
    answer = room.ask(messages.BatchGet([b.key.packed, bytes(64), a.key.packed, b.key.packed]))
    assert answer.message == messages.Batch([b.nbytes, NOT_STORED, a.nbytes, b.nbytes])
    assert [bytes(part) for part in answer.blob] == [bytes(each.data) for each in (b, a, b)]
    assert answer.blob_bytes == room.stats.bytes_out == a.nbytes + 2 * b.nbytes


async def test_a_batch_marks_the_payloads_that_did_not_fit(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b, c = room.holds(b"a", b"bb", b"ccc")
    for module in (limits, answers):
        monkeypatch.setattr(module, "BATCH_BYTES_MAX", a.nbytes + b.nbytes)
    answer = room.ask(messages.BatchGet([a.key.packed, b.key.packed, c.key.packed]))
    assert answer.message == messages.Batch([a.nbytes, b.nbytes, DID_NOT_FIT])


async def test_disk_hit_is_served_asynchronously(room: Room) -> None:
    (held,) = room.holds(b"a")
    room.store.memory.remove(held.key.packed)
    answer = await room.ask_later(messages.Get(held.key.packed))
    assert (answer.message, bytes(answer.blob[0])) == (messages.Found(), bytes(held.data))
    assert room.ask(messages.Get(held.key.packed)).message == messages.Found()  # it has moved up
    assert len(room.disk.reads) == 1


async def test_disk_error_returns_missing(room: Room) -> None:
    (held,) = room.holds(b"a")
    room.store.memory.remove(held.key.packed)
    room.disk.error = OSError(5, "Input/output error")
    assert await room.ask_later(messages.Get(held.key.packed)) == PeerResponse(messages.Missing())


async def test_a_batch_reads_from_disk_what_memory_lacks(room: Room) -> None:
    a, b, c = room.holds(b"a", b"bb", b"ccc")
    room.store.memory.remove(b.key.packed)
    answer = await room.ask_later(messages.BatchGet([a.key.packed, b.key.packed, bytes(64), c.key.packed]))
    assert answer.message == messages.Batch([a.nbytes, b.nbytes, NOT_STORED, c.nbytes])
    assert [bytes(part) for part in answer.blob] == [bytes(p.data) for p in (a, b, c)]
    assert room.disk.reads == [b.key.packed]


async def test_batch_stops_reading_when_the_response_is_full(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    held = room.holds(*(bytes(size) for size in range(1, 6)))
    for payload_ in held:
        room.store.memory.remove(payload_.key.packed)
    monkeypatch.setattr(limits, "CONCURRENT_READS", 1)
    for module in (limits, answers):
        monkeypatch.setattr(module, "BATCH_BYTES_MAX", 2 * held[0].nbytes)
    answer = await room.ask_later(messages.BatchGet([payload_.key.packed for payload_ in held]))
    assert answer.message == messages.Batch([held[0].nbytes, held[1].nbytes, *[DID_NOT_FIT] * 3])
    assert len(room.disk.reads) == 3


async def test_has_returns_a_flag_per_key(room: Room) -> None:
    held, on_disk = room.holds(b"a", b"bb")
    room.store.memory.remove(on_disk.key.packed)
    asked = messages.Has([bytes(64), held.key.packed, on_disk.key.packed])
    assert room.ask(asked) == PeerResponse(messages.HasResult(b"\0\1\1"))


async def test_a_node_names_the_encoders_that_it_runs_or_may_have_features_of(room: Room) -> None:
    asked = messages.Has([bytes(64)], encoders=[OWN.digest, MINE.digest, bytes(32)])
    assert room.ask(asked) == PeerResponse(messages.HasResult(bytes([0, RUNS, 0, 0])))
    room.store.put(features(b"a", MINE))
    assert room.ask(asked) == PeerResponse(messages.HasResult(bytes([0, RUNS, HOLDS, 0])))
    room.store.disable_disk_reads()
    asked = messages.Has([], encoders=asked.encoders)
    assert room.ask(asked) == PeerResponse(messages.HasResult(bytes([RUNS | HOLDS, HOLDS, HOLDS])))


async def test_put_stores_the_payload_and_registers_its_encoder(room: Room) -> None:
    theirs = EncoderIdentity("theirs", "3", bytes(32))
    given = features(b"a", theirs)
    assert room.ask(messages.Put(10), given.data) == PeerResponse(messages.Done(1))
    held = room.store.peek(given.key.packed)
    assert held is not None
    assert held.data == given.data
    assert theirs in room.versions.registry.known()
    assert room.stats.bytes_in == given.nbytes


async def test_put_that_predates_a_delete_is_dropped(room: Room) -> None:
    given = features(b"a")
    room.ask(messages.Drop([given.key.digest]))
    assert room.ask(messages.Put(60_000), given.data) == PeerResponse(messages.Done(0))
    assert len(room.store.memory) == 0


async def test_put_of_an_outdated_version_is_dropped(room: Room) -> None:
    given = features(b"a", EncoderIdentity("theirs", "1", bytes(32)))
    room.versions.table.make_current("theirs", "2")
    assert room.ask(messages.Put(0), given.data) == PeerResponse(messages.Done(0))


@pytest.mark.parametrize("age_ms", [-(2**63), 2**63])
async def test_a_put_of_an_absurd_age_does_no_harm(room: Room, age_ms: int) -> None:
    assert room.ask(messages.Put(age_ms), features(b"a").data) == PeerResponse(messages.Done(1))
    room.store.check()


async def test_a_damaged_put_is_counted_and_refused(room: Room) -> None:
    damaged = bytes(features(b"a").data)[:-1] + b"\xff"
    with pytest.raises(CorruptPayload, match="checksum"):
        room.ask(messages.Put(0), damaged)
    assert room.stats.rejected_payloads == 1
    assert len(room.store.memory) == 0


async def test_keys_and_images_are_deleted(room: Room) -> None:
    a, b, _ = room.holds(b"a", b"bb", b"ccc")
    by_another = features(b"bb", EncoderIdentity("theirs", "1", bytes(32)))
    room.store.put(by_another)
    assert room.ask(messages.Drop([a.key.packed, b.key.digest, bytes(32)])) == PeerResponse(messages.Done(3))
    assert len(room.store.memory) == 1


async def test_all_features_of_an_encoder_are_deleted(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    theirs = EncoderIdentity("theirs", "1", bytes(32))
    kept, _ = room.holds(b"a", b"bb")
    for image in (b"a", b"bb", b"ccc"):
        room.store.put(features(image, theirs))
    room.store.memory.remove(features(b"ccc", theirs).key.packed)  # on disk alone
    request = messages.Drop([features(b"bb").key.packed], [theirs.digest])
    assert await room.ask_later(request) == PeerResponse(messages.Done(4))
    assert room.store.keys() == [kept.key.packed]


@pytest.mark.parametrize("encoder", [b"", bytes(31), bytes(64)])
async def test_wrong_length_encoder_digests_are_rejected(room: Room, encoder: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match=f"key of {len(encoder)} bytes: 32 expected"):
        room.ask(messages.Drop([], [encoder]))


@pytest.mark.parametrize("request_", [messages.GetKeys(0), messages.State([], [], []), messages.Leave()])
async def test_a_cloud_node_refuses_messages_about_members(cluster, request_: messages.Message) -> None:
    room = Room(await cluster.start(disk=FakeTier(), is_cloud=True))
    with pytest.raises(RemoteProtocolError, match="this is a cloud node, which has no members"):
        room.ask(request_)
    assert room.ask(messages.Has([bytes(64)])) == PeerResponse(messages.HasResult(b"\0"))


@pytest.mark.parametrize("name", [b"", bytes(31), bytes(33), bytes(63), bytes(65)])
async def test_wrong_length_keys_are_rejected(room: Room, name: bytes) -> None:
    for request in (messages.BatchGet([name]), messages.Has([name]), messages.Drop([bytes(64), name])):
        with pytest.raises(RemoteProtocolError, match=f"key of {len(name)} bytes"):
            room.ask(request)
    with pytest.raises(RemoteProtocolError, match="key of 32 bytes: 64 expected"):
        room.ask(messages.Has([bytes(32)]))


async def test_too_many_names_are_refused(room: Room) -> None:
    names = [bytes(64)] * (KEYS_MAX + 1)
    for request in (messages.BatchGet(names), messages.Has(names), messages.Drop(names)):
        with pytest.raises(RemoteProtocolError, match=f"{KEYS_MAX + 1} keys in one request; the limit is {KEYS_MAX}"):
            room.ask(request)


async def test_a_ping_returns_the_digest_and_the_stored_bytes(room: Room) -> None:
    room.holds(b"a")
    assert room.ask(messages.Ping(bytes(16), 0)) == PeerResponse(
        messages.Ack(room.node.roster.gossip.digest(), room.store.used_bytes)
    )


async def test_gossip_state_is_sent_and_received(room: Room) -> None:
    reply = room.ask(messages.GetState()).message
    assert [member.id for member in reply.members] == [room.node.id]
    assert [(each.name, each.version, each.fingerprint) for each in reply.encoders] == [
        (OWN.name, OWN.version, OWN.fingerprint)
    ]
    state = messages.State([], [messages.Encoder(MINE.name, MINE.version, MINE.fingerprint)], [])
    assert room.ask(state) == PeerResponse(messages.Done(1))
    assert MINE in room.versions.registry.known()


async def test_a_state_of_many_members_with_long_names_fits_a_message(room: Room) -> None:
    for number in range(256):
        hello = messages.Hello(1, "home", f"{number:064}", "b" * 64, "ä" * 255, "h" * 255, 7441, "", 0, 1)
        assert room.node.membership.handle_handshake(0.0, hello, (hello.peer_host, hello.peer_port), ("", 0))
    state = room.ask(messages.GetState()).message
    assert isinstance(state, messages.State)
    assert len(state.members) > 60
    assert len(messages.encode(state)) <= HEAD_BYTES_MAX
    assert messages.decode(state.kind, messages.encode(state)) == state


@pytest.mark.parametrize("message", [messages.Found(), messages.Cancel(), messages.Refused("no"), PEER])
async def test_non_request_messages_are_rejected(room: Room, message: messages.Message) -> None:
    with pytest.raises(RemoteProtocolError, match="is not a request"):
        room.ask(message)


@pytest.mark.parametrize("mean", [b"", b"123", np.array([1, np.nan], "<f4").tobytes(), bytes(4 * 65_537)])
async def test_invalid_similarity_vector_is_rejected(room: Room, mean: bytes) -> None:
    answer = room.responder.respond(PEER, messages.FindSimilar(bytes(64), 10, 2000), memoryview(mean))
    assert not isinstance(answer, PeerResponse)
    with pytest.raises(RemoteProtocolError, match=rf"{len(mean)} bytes\) is not a valid float32 vector"):
        await answer
