"""Tests for encoding on behalf of other members."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from hashlib import sha256

import msgspec
import pytest
from edgecache.node.api.binary.delegated import BUSY_RETRY_S, DelegationHandler
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.messages import Encode, EncodeEstimate, Missing, NotEncoded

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
    mine = asyncio.ensure_future(node.lookup.get(FeatureKey(bytes(32), OWN), b"mine"))
    await node.encoder.called.wait()
    request = msgspec.structs.replace(encode(OWN), timeout_ms=10, is_bulk=True)
    refused = await delegated.encode(SENDER, request, memoryview(IMAGE))
    assert isinstance(refused, NotEncoded)
    assert node.encoder.images == [b"mine"]
    node.encoder.gate.set()
    await mine
