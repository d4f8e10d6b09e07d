"""Tests for encoding on behalf of other members."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from hashlib import sha256
from unittest.mock import AsyncMock

import msgspec
import pytest
from edgecache.node.api.binary import delegated as module
from edgecache.node.api.binary.delegated import BUSY_RETRY_S, DelegationHandler
from edgecache.node.lookup.results import Requester
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, QueryKey, SearchableKey, TextKey
from edgecache.protocol.messages import Encode, EncodeEstimate, Missing, NotEncoded
from edgecache.protocol.texts import wrap_text
from edgecache.simulations.machines.virtual_time import in_virtual_time

from benchmarks.cluster.shared_jobs_simulated import start_fleet
from tests.fakes import OWN

IMAGE = b"\xff\xd8\xff an image"
SENDER = "a" * 32


@pytest.fixture
def delegated(node) -> DelegationHandler:
    return node.responder.delegated


def encode(identity: EncoderIdentity) -> Encode:
    digest = sha256(IMAGE).digest()
    return Encode(FeatureKey(digest, identity).packed, digest, 1000)


async def test_delegated_features_are_stored_under_their_key(node, delegated) -> None:
    found = await delegated.encode(SENDER, encode(OWN), memoryview(IMAGE))
    assert found.payload.key == FeatureKey(sha256(IMAGE).digest(), OWN)
    assert node.store.peek(found.payload.key.packed) is not None
    assert node.stats.delegated_in == 1


async def test_an_image_that_does_not_match_its_digest_is_not_encoded(node, delegated) -> None:
    with pytest.raises(RemoteProtocolError, match="does not match the digest in the request"):
        await delegated.encode(SENDER, encode(OWN), memoryview(IMAGE + b"!"))
    assert node.encoder.images == []
    assert delegated.count == 0


@pytest.mark.parametrize("other", [{"version": "2"}, {"fingerprint": bytes(32)}, {"name": "clip"}])
async def test_a_node_encodes_only_with_exactly_the_requested_encoder(node, delegated, other) -> None:
    identity = replace(OWN, **other)
    assert delegated.make_offer(SENDER, identity.digest) == Missing()
    assert isinstance(await delegated.encode(SENDER, encode(identity), memoryview(IMAGE)), NotEncoded)


async def test_an_outdated_encoder_takes_no_delegated_images(node, delegated) -> None:
    node.versions.table.make_current(OWN.name, "2")
    assert delegated.make_offer(SENDER, OWN.digest) == Missing()
    assert isinstance(await delegated.encode(SENDER, encode(OWN), memoryview(IMAGE)), NotEncoded)


async def test_image_is_rejected_immediately_at_capacity(cluster, monkeypatch) -> None:
    monkeypatch.setitem(DelegationHandler.__init__.__kwdefaults__, "bytes_max", 40)
    node = await cluster.start()
    delegated = node.responder.delegated
    assert delegated.make_offer(SENDER, OWN.digest) == EncodeEstimate(0, 0, 40, lanes=8)
    node.encoder.gate.clear()
    first = asyncio.ensure_future(delegated.encode(SENDER, encode(OWN), memoryview(IMAGE)))
    await node.encoder.called.wait()
    assert delegated.make_offer(SENDER, OWN.digest) == EncodeEstimate(0, 0, 40 - len(IMAGE), lanes=8)
    large = IMAGE * 3
    digest = sha256(large).digest()
    request = Encode(FeatureKey(digest, OWN).packed, digest, 1000)
    refused = await delegated.encode(SENDER, request, memoryview(large))
    assert refused == NotEncoded(
        0, "no capacity for 36 more bytes with 1 delegated image(s) queued", round(BUSY_RETRY_S * 1000)
    )
    node.encoder.gate.set()
    await first
    assert delegated.make_offer(SENDER, OWN.digest) == EncodeEstimate(0, 0, 40, lanes=8)


async def test_delegated_image_respects_the_senders_deadline(node, delegated) -> None:
    node.encoder.lanes = 1
    node.encoder.gate.clear()
    mine = asyncio.ensure_future(node.lookup.find_and_count(FeatureKey(bytes(32), OWN), b"mine"))
    await node.encoder.called.wait()
    request = msgspec.structs.replace(encode(OWN), timeout_ms=10, is_bulk=True)
    refused = await delegated.encode(SENDER, request, memoryview(IMAGE))
    assert isinstance(refused, NotEncoded)
    assert node.encoder.images == [b"mine"]
    node.encoder.gate.set()
    await mine


async def offer_images(cluster, kinds, nbytes=10):
    """Delegate a bulk image for each `b` and an interactive one for each `i`, and return those that were refused."""
    handler, identity, tasks = cluster.nodes[0].responder.delegated, cluster.key(b"").encoder, []
    for number, kind in enumerate(kinds):
        image = (b"%s %d" % (kinds.encode()[:3], number)).ljust(nbytes)
        digest = sha256(image).digest()
        request = Encode(FeatureKey(digest, identity).packed, digest, 60_000, is_bulk=kind == "b")
        tasks.append(asyncio.ensure_future(handler.encode("sender", request, memoryview(image))))
    await asyncio.sleep(0.1)
    room_bytes = handler.make_offer("sender", identity.digest).room_bytes
    results = await asyncio.gather(*tasks)
    assert handler.count == 0
    return [number for number, result in enumerate(results) if isinstance(result, NotEncoded)], room_bytes


@pytest.mark.parametrize(("kinds", "refused", "room_bytes"), [("bbbbbi", [4, 5], 0), ("iii", [2], 0), ("bbi", [], 10)])
@in_virtual_time
async def test_count_limits_interactive_images_and_size_limits_both_kinds(monkeypatch, kinds, refused, room_bytes):
    monkeypatch.setattr(module, "IMAGES_MAX", 2)
    monkeypatch.setitem(module.DelegationHandler.__init__.__kwdefaults__, "bytes_max", 40)
    async with start_fleet(1) as cluster:
        reasons = []
        cluster.nodes[0].responder.delegated._find_queue(
            cluster.key(b"").encoder.digest
        ).record_refusal = reasons.append
        assert await offer_images(cluster, kinds) == (refused, room_bytes)
        assert len(reasons) == len(refused) + (not room_bytes)


@in_virtual_time
async def test_bulk_images_leave_room_for_interactive_ones(monkeypatch):
    monkeypatch.setitem(module.DelegationHandler.__init__.__kwdefaults__, "bytes_max", 100)
    async with start_fleet(1) as cluster:
        assert await offer_images(cluster, "b" * 9 + "ii") == ([8], 0)


@in_virtual_time
async def test_node_that_declines_bulk_images_refuses_them_from_any_sender():
    async with start_fleet(1, accepts_bulk=False) as cluster:
        assert (await offer_images(cluster, "bi"))[0] == [0]


@pytest.mark.parametrize(
    ("image", "is_hidden", "flags", "key_type", "requester"),
    [
        (b"image", False, {}, SearchableKey, Requester.MEMBER),
        (b"image", False, {"is_query": True, "is_leased": True}, QueryKey, Requester.LESSEE),
        (b"image", True, {}, FeatureKey, Requester.MEMBER),
        (wrap_text("a cat"), False, {}, TextKey, Requester.MEMBER),
    ],
)
@in_virtual_time
async def test_delegated_image_keeps_its_kind_and_its_senders_lease(image, is_hidden, flags, key_type, requester):
    async with start_fleet(1) as cluster:
        node, digest = cluster.nodes[0], sha256(image).digest()
        node.lookup.find = AsyncMock()
        key = FeatureKey(bytes(32) if is_hidden else digest, cluster.key(b"").encoder)
        await node.responder.delegated.encode("sender", Encode(key.packed, digest, 1000, **flags), memoryview(image))
        call = node.lookup.find.call_args
        assert (type(call.args[0]), call.kwargs["requester"]) == (key_type, requester)


@in_virtual_time
async def test_offer_gives_the_measured_speed_in_milliseconds():
    async with start_fleet(0.25) as cluster:
        for image in b"1", b"2":
            await cluster.nodes[0].lookup.find_and_count(cluster.key(image), image)
        offer = cluster.nodes[0].responder.delegated.make_offer("sender", cluster.key(b"").encoder.digest)
        assert (offer.encode_ms, offer.round_ms) == pytest.approx((250, 250), rel=0.3)  # The encoder has jitter.
