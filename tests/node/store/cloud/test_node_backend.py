"""Tests for the cloud node backend against a real node over a simulated WAN."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import numpy as np
import pytest
from edgecache.common.network.base import Address
from edgecache.common.network.circuit_breaker import BreakerState
from edgecache.common.network.partial_transfers import PartialTransfers
from edgecache.common.network.peer_connection import dial
from edgecache.common.objectstore.base import ObjectStoreError
from edgecache.compat import aio
from edgecache.node.identity import Identity
from edgecache.node.machine import Machine
from edgecache.node.node import Node
from edgecache.node.serving.response import PeerResponse
from edgecache.node.settings import Settings
from edgecache.node.store.cloud.cloud_tier import CloudTier
from edgecache.node.store.cloud.node_backend import IDLE_TIMEOUT_S, NodeBackend, cloud_cluster
from edgecache.node.store.cloud.queue import WriteQueue
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.payload import Codec, Payload
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time, run

ENCODER = EncoderIdentity("edgecache/tiny", "1", digest_of(b"weights"))
DECLARED = EncoderIdentity.declared("mine", "1")
ADDRESS: Address = ("cloud", 7441)
CLUSTER = cloud_cluster("home")


def payload(image: int, encoder: EncoderIdentity = ENCODER, seed: int = 0, dim: int = 50_000) -> Payload:
    """Return a 50 KB payload, which is large enough to trigger an existence check before upload."""
    array = np.random.default_rng([image, seed]).standard_normal((1, dim))
    return payloads.encode(array, FeatureKey(digest_of(b"image %d" % image), encoder))


@dataclass
class Harness:
    """A backend and the cloud node that it connects to."""

    network: InMemoryNetwork
    cloud: Node
    remote: NodeBackend

    async def put(self, made: Payload, age_s: float = 0.0, *, must_replace: bool = False) -> bool:
        return await self.remote.put(made.key.packed, made.data, age_s, must_replace=must_replace)

    @property
    def bytes_up(self) -> int:
        return self.network.host("edge").bytes_sent


async def cloud_node(network: InMemoryNetwork) -> Node:
    settings = Settings("c", CLUSTER, 2, 1 << 26, ADDRESS, ("127.0.0.1", 0), is_cloud=True)
    machine = Machine(network=network.host("cloud"), seed="0")
    node = Node(settings, Identity("cc" * 16, "55" * 16, None, 0), machine)
    await node.start()
    return node


def hello(cluster: str = CLUSTER, peer_port: int = 0, capabilities: int = 0) -> messages.Hello:
    return messages.Hello(
        messages.PROTOCOL_VERSION, cluster, "e" * 32, "b" * 32, "e", "", peer_port, "", 0, 0, capabilities
    )


@asynccontextmanager
async def harness() -> AsyncIterator[Harness]:
    network = InMemoryNetwork(LINKS["wan"])
    cloud = await cloud_node(network)
    remote = NodeBackend(network.host("edge"), ADDRESS, hello(), PartialTransfers())
    try:
        yield Harness(network, cloud, remote)
    finally:
        await remote.close()
        await cloud.stop()


@in_virtual_time
async def test_one_edge_node_gets_what_another_put() -> None:
    async with harness() as at:
        made = payload(1)
        assert await at.put(made)
        other = NodeBackend(at.network.host("another edge"), ADDRESS, hello(), PartialTransfers())
        assert await other.has(made.key.packed)
        assert await other.get(made.key.packed) == made.data
        assert not await other.has(payload(2).key.packed)
        assert await other.get(payload(2).key.packed) is None
        await other.close()


@in_virtual_time
async def test_a_known_payload_is_not_sent_again_unless_it_may_differ() -> None:
    async with harness() as at:
        assert await at.put(payload(1))
        sent = at.bytes_up
        assert not await at.put(payload(1))
        assert at.bytes_up - sent < 1000
        mine, newer = payload(1, DECLARED), payload(1, DECLARED, seed=1)
        assert await at.put(mine, must_replace=True)
        assert await at.put(newer, must_replace=True)
        assert await at.remote.get(mine.key.packed) == newer.data


@in_virtual_time
async def test_delete_supersedes_older_queued_upload() -> None:
    async with harness() as at:
        made = payload(1)
        await asyncio.sleep(100)
        assert await at.remote.remove([made.key.packed]) == 0
        await asyncio.sleep(10)
        assert not await at.put(made, age_s=11)
        assert await at.put(made, age_s=9)


@in_virtual_time
async def test_keys_images_and_encoders_are_removed_and_counted() -> None:
    async with harness() as at:
        for made in (payload(1), payload(1, DECLARED), payload(2), payload(3, DECLARED), payload(4)):
            await at.put(made)
        assert await at.remote.remove([payload(4).key.packed, payload(9).key.packed]) == 1
        assert await at.remote.remove_image(digest_of(b"image 1")) == 2
        assert await at.remote.remove_encoder(DECLARED.digest) == 1
        assert at.cloud.store.keys() == [payload(2).key.packed]


@in_virtual_time
async def test_a_cloud_node_knows_whether_it_has_features_of_an_encoder() -> None:
    async with harness() as at:
        await at.put(payload(1))
        assert [await at.remote.has_encoder(one.digest) for one in (ENCODER, DECLARED)] == [True, False]
        await at.remote.remove([payload(1).key.packed])
        assert not await at.remote.has_encoder(ENCODER.digest)


@in_virtual_time
async def test_encoders_are_listed_until_deleted() -> None:
    async with harness() as at:
        assert await at.remote.encoders() == []
        await at.put(payload(1))
        await at.put(payload(1, DECLARED))
        assert await at.remote.encoders() == [ENCODER, DECLARED]
        await at.remote.remove_encoder(ENCODER.digest)
        assert await at.remote.encoders() == [DECLARED]


@in_virtual_time
async def test_a_malformed_list_of_encoders_is_refused() -> None:
    async with harness() as at:
        named = [messages.Encoder("a@b", "1", bytes(32))]
        at.cloud.responder.respond = lambda *_: PeerResponse(messages.State([], named, []))  # type: ignore[method-assign]
        with pytest.raises(ObjectStoreError, match="unexpected State response"):
            await at.remote.encoders()
        named[:] = [messages.Encoder("a", str(number), bytes(32)) for number in range(messages.ENCODERS_MAX + 1)]
        with pytest.raises(ObjectStoreError, match="unexpected State response"):
            await at.remote.encoders()


@in_virtual_time
async def test_all_requests_share_one_connection_and_redial_it() -> None:
    async with harness() as at:
        await asyncio.gather(*(at.put(payload(image)) for image in range(8)))
        assert len(at.cloud.inbound.protocols) == 1
        for protocol in tuple(at.cloud.inbound.protocols):
            protocol.abort("for the test")
        await asyncio.sleep(1)
        assert await at.remote.has(payload(1).key.packed)
        assert len(at.cloud.inbound.protocols) == 1


@in_virtual_time
async def test_a_missing_cloud_node_is_an_error_until_it_returns() -> None:
    async with harness() as at:
        await at.put(payload(1))
        await at.cloud.stop()
        at.network.crash("cloud")
        await asyncio.sleep(1)
        with pytest.raises(ObjectStoreError, match="cannot connect to the cloud node at cloud:7441: nothing listens"):
            await at.remote.get(payload(1).key.packed)
        again = await cloud_node(at.network)
        assert await at.remote.get(payload(1).key.packed) is None
        await again.stop()


@in_virtual_time
async def test_unresponsive_connection_is_reopened() -> None:
    async with harness() as at:
        await at.put(payload(1))
        at.network.freeze("cloud")
        began = asyncio.get_running_loop().time()
        with pytest.raises(ObjectStoreError, match="no response from the cloud node"):
            await at.remote.get(payload(1).key.packed)
        assert IDLE_TIMEOUT_S <= asyncio.get_running_loop().time() - began < IDLE_TIMEOUT_S + 1
        at.network.thaw("cloud")
        assert await at.remote.get(payload(1).key.packed) == payload(1).data


@in_virtual_time
async def test_slow_upload_does_not_trigger_idle_timeout() -> None:
    network = InMemoryNetwork(LINKS["4g"])
    cloud = await cloud_node(network)
    remote = NodeBackend(network.host("edge"), ADDRESS, hello(), PartialTransfers())
    large = payload(1, dim=12_000_000 // 200 // 64 * 64)
    puts = [payload(image, dim=large.dim) for image in range(150)]  # 9 MB: 9 s of the uplink
    await asyncio.gather(*(remote.put(made.key.packed, made.data, 0.0, must_replace=True) for made in puts))
    assert asyncio.get_running_loop().time() > IDLE_TIMEOUT_S
    assert len(cloud.store.memory) == 150
    await remote.close()
    await cloud.stop()


@pytest.mark.parametrize("is_coded", [False, True])
def test_uploads_are_compressed_on_slow_uplink(is_coded: bool) -> None:
    async def story() -> None:
        network = InMemoryNetwork(LINKS["4g"])
        cloud = await cloud_node(network)
        remote = NodeBackend(
            network.host("edge"), ADDRESS, hello(capabilities=messages.ZSTD if is_coded else 0), PartialTransfers()
        )
        made = [payload(image, dim=60_000) for image in range(20)]  # Gaussian: 6.7 bits of each byte
        for each in made:
            assert await remote.put(each.key.packed, each.data, 0.0, must_replace=True)
            assert await remote.get(each.key.packed) == each.data
        sent, came = network.host("edge").bytes_sent, network.host("edge").bytes_received
        whole = sum(each.nbytes for each in made)
        assert (sent < 0.9 * whole, came < 0.9 * whole) == (is_coded, is_coded)
        await remote.close()
        await cloud.stop()

    run(story())


def large(image: int) -> Payload:
    """Features of 4 MB: 0.4 s of a WAN's downlink."""
    array = np.random.default_rng(image).standard_normal((1000, 1000), np.float32)
    return payloads.encode(array, FeatureKey(digest_of(b"image %d" % image), ENCODER), codec=Codec.FLOAT32)


@in_virtual_time
async def test_interrupted_download_resumes() -> None:
    async with harness() as at:
        made = large(1)
        at.cloud.store.put(made)
        getting = asyncio.ensure_future(at.remote.get(made.key.packed))
        await asyncio.sleep(0.3)
        for protocol in tuple(at.cloud.inbound.protocols):
            protocol.abort("for the test")
        with pytest.raises(ObjectStoreError, match="no response"):
            await getting
        assert at.network.host("cloud").bytes_sent > made.nbytes / 4
        assert await at.remote.get(made.key.packed) == made.data
        assert at.network.host("cloud").bytes_sent < 1.02 * made.nbytes


@in_virtual_time
async def test_prefix_of_different_payload_is_discarded() -> None:
    async with harness() as at:
        made = large(1)
        at.cloud.store.put(made)
        wrong = bytes(made.data[:1000]) + bytes(200_000)
        at.remote._partials.save(0.0, made.key.packed, 0, wrong)
        assert await at.remote.get(made.key.packed) == made.data
        other = large(2)
        at.remote._partials.save(0.0, made.key.packed, 0, other.data[:200_000])
        assert await at.remote.get(made.key.packed) == made.data
        assert len(at.remote._partials) == 0


@in_virtual_time
async def test_invalid_response_closes_connection() -> None:
    async with harness() as at:
        at.cloud.responder.respond = lambda *_: _done()  # type: ignore[method-assign]
        for question in (at.remote.get(bytes(64)), at.remote.has(bytes(64))):
            with pytest.raises(ObjectStoreError, match="unexpected Done response"):
                await question


async def _done() -> PeerResponse:
    return PeerResponse(messages.Done(1))


@in_virtual_time
async def test_a_cloud_node_refuses_nodes_of_the_cluster() -> None:
    async with harness() as at:
        remote = NodeBackend(at.network.host("lost"), ADDRESS, hello("home"), PartialTransfers())
        with pytest.raises(ObjectStoreError, match=r"cluster 'home( \(cloud\))?': this node is in 'home"):
            await remote.has(bytes(64))
        await remote.close()


@in_virtual_time
async def test_a_cloud_node_accepts_no_members() -> None:
    async with harness() as at:
        link = await dial(at.network.host("member"), hello(peer_port=7441), ADDRESS)
        await aio.wait_for(link.lost.wait(), 5)
        await asyncio.sleep(10)
        assert not at.cloud.membership.in_ring_ids
        assert not at.network.host("cloud").datagrams_sent
        assert not at.network.host("cloud").sockets


@in_virtual_time
async def test_the_cloud_tier_survives_an_outage_of_its_cloud_node() -> None:
    async with harness() as at:
        now = asyncio.get_running_loop().time
        tier = CloudTier(at.remote, now=now, rng=random.Random(1), queue=WriteQueue())
        at.network.freeze("cloud")
        made = payload(1)
        tier.put(made.key.packed, made.data)
        for image in range(10, 13):
            with pytest.raises(OSError, match="the cloud"):
                await tier.get(payload(image).key.packed)
        assert tier.breaker.state is not BreakerState.CLOSED
        assert await tier.get(made.key.packed) == made.data  # This is served from the write queue.
        at.network.thaw("cloud")
        await asyncio.sleep(120)
        assert (tier.uploads, tier.is_degraded) == (1, False)
        assert at.cloud.store.keys() == [made.key.packed]
        await tier.close()


@in_virtual_time
async def test_long_delete_outlasts_the_idle_timeout_unless_the_node_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    async with harness() as at:
        monkeypatch.setattr(at.cloud.store.sweeps, "remove_encoder", lambda encoder: asyncio.sleep(200, 7))
        now = asyncio.get_running_loop().time
        tier = CloudTier(at.remote, now=now, rng=random.Random(0), queue=WriteQueue())
        tier.remove_encoder(ENCODER.digest)
        assert await tier.flush()
        assert (tier.removals, tier.write_failures) == (7, 0)
        at.network.freeze("cloud")
        frozen_at = now()
        with pytest.raises(ObjectStoreError):
            await at.remote.remove_encoder(ENCODER.digest)
        assert now() - frozen_at < IDLE_TIMEOUT_S + 1
        at.network.thaw("cloud")
        await tier.close()


@pytest.mark.parametrize("method", ["remove", "remove_image", "remove_encoder"])
@in_virtual_time
async def test_delete_waits_for_the_disk_index(method: str) -> None:
    key = payload(1).key
    name = {"remove": [key.packed], "remove_image": key.digest, "remove_encoder": ENCODER.digest}[method]
    async with harness() as at:
        at.cloud.store.disable_disk_reads()
        delete = asyncio.ensure_future(getattr(at.remote, method)(name))
        await asyncio.sleep(4 * IDLE_TIMEOUT_S)
        at.cloud.store.put(payload(1))  # The entry appears only once the index has loaded.
        at.cloud.store.enable_disk_reads()
        assert await delete == 1
        assert await at.remote.get(key.packed) is None
