"""A healthy cluster wastes neither copies nor encodes, whatever its link and the size of its entries.

A rule about time that was tuned for one link and one size fails here for another.
"""

from __future__ import annotations

import asyncio
import functools

import pytest
from edgecache.protocol.keys import digest_of
from edgecache.protocol.messages import CAPABILITIES
from edgecache.protocol.payload import Payload
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel, shape_of_size
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

pytestmark = [
    pytest.mark.parametrize("size", [2_000, 150_000, 1_000_000, 8_000_000]),
    pytest.mark.parametrize("link", LINKS),
]

FETCHES = 6  # A node judges a peer by its first three.


@functools.cache
def create_model(size: int) -> FeatureModel:
    return FeatureModel(*shape_of_size(size))


def create_entry(model: FeatureModel, image: bytes) -> Payload:
    return model.pack(model.placeholder, model.key(digest_of(image)))


def slowest_fetch_s(link: str, size: int) -> float:
    """Return the longest of twenty exchanges on a bare connection, with pauses between them."""
    network = InMemoryNetwork(LINKS[link])
    there, back = network.path("a", "b"), network.path("b", "a")
    return max(back.transmit(there.transmit(now, 100), size) - now for now in range(0, 2000, 100))


@in_virtual_time
async def test_entry_travels_once_to_each_owner_and_to_nobody_else(link: str, size: int) -> None:
    async with Cluster(
        6, encoder=lambda index: None, link=lambda index: LINKS[link], capabilities=CAPABILITIES
    ) as cluster:
        await cluster.wait_until(lambda: all(node.rebalancer.is_done for node in cluster.nodes))
        entry = create_entry(create_model(size), b"image")
        owners = cluster.nodes[0].ring().replicas_of(entry.key.packed)
        writer = next(node for node in cluster.nodes if node.id not in owners)
        sent_before = cluster.network.bytes_sent

        await writer.writes.put(entry)
        await asyncio.sleep(60)

        assert {node.id for node in cluster.nodes if entry.key.packed in node.store} == {writer.id, *owners}
        gossip_bytes_max = 120_000
        assert cluster.network.bytes_sent - sent_before < 1.05 * len(owners) * size + gossip_bytes_max


@in_virtual_time
async def test_peer_that_is_three_times_as_fast_as_the_encoder_serves_the_result(link: str, size: int) -> None:
    model = create_model(size)
    encode_s = 3 * slowest_fetch_s(link, size)
    async with Cluster(
        2,
        copies=1,
        memory_bytes=2**28,
        encoder={0: DeviceEncoder(model, encode_s, is_packed_later=True)}.get,
        pack=lambda index: model.pack,
        link=lambda index: LINKS[link],
        capabilities=CAPABILITIES,
    ) as cluster:
        reader, holder = cluster.nodes
        images: dict[str, list[bytes]] = {reader.id: [], holder.id: []}
        for number in range(100):
            image = b"image %d" % number
            (owner,) = reader.ring().replicas_of(cluster.key(image).packed)
            images[owner].append(image)
        for image in images[reader.id][:3]:  # The node times its encoder.
            await reader.lookup.find_and_count(cluster.key(image), image)

        sources = []
        for image in images[holder.id][:FETCHES]:
            await holder.writes.put(create_entry(model, image))
            await asyncio.sleep(3)
            found = await reader.lookup.find_and_count(cluster.key(image), image)
            assert model.matches(found.payload, digest_of(image))
            sources.append(str(found.source))
        assert sources == ["peer"] * FETCHES
