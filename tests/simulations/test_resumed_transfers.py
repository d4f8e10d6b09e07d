"""Interrupted peer transfers resume from any replica."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import numpy as np
from edgecache.node.api.binary.response import PeerResponse
from edgecache.node.node import Node
from edgecache.node.peers.peer_client import PeerClient
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.payload import Codec, Payload
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.virtual_time import in_virtual_time

ENCODER = EncoderIdentity("large", "1", digest_of(b"weights"))


def make_payload(image: int, rows: int = 1000) -> Payload:
    """Return 4 MB of float32 features, which take 0.4 s over a WAN."""
    array = np.random.default_rng(image).standard_normal((rows, 1000), np.float32)
    return payloads.encode(array, FeatureKey(digest_of(b"%d" % image), ENCODER), codec=Codec.FLOAT32)


@asynccontextmanager
async def three_nodes(*entries: Payload) -> AsyncIterator[tuple[Cluster, PeerClient, Node, Node]]:
    """Yield a cluster, the requester's peer client, and two nodes that store the same features."""
    async with Cluster(3, link=lambda index: LINKS["wan"]) as cluster:
        requester, first, second = cluster.nodes
        for entry in entries:
            first.store.put(entry)
            second.store.put(entry)
        yield cluster, requester.peers, first, second


def sent(cluster: Cluster, index: int) -> int:
    return cluster.network.host(f"n{index}").bytes_sent


@in_virtual_time
async def test_transfer_resumes_from_another_replica_after_crash() -> None:
    large = make_payload(1)
    async with three_nodes(large) as (cluster, peers, first, second):
        before = sent(cluster, 1), sent(cluster, 2)
        get_task = asyncio.ensure_future(peers.get(first.id, large.key.packed, 10.0))
        await asyncio.sleep(0.5)
        await cluster.crash(1)
        assert await get_task is None
        received = sent(cluster, 1) - before[0]
        assert large.nbytes / 4 < received < large.nbytes
        reply = await peers.get(second.id, large.key.packed, 10.0)
        assert reply is not None
        assert reply.payload is not None
        assert reply.payload.data == large.data
        assert received + sent(cluster, 2) - before[1] < 1.35 * large.nbytes  # The bytes in flight are lost.
        assert len(peers._partials) == 0


@in_virtual_time
async def test_timed_out_transfer_resumes_on_next_request() -> None:
    large = make_payload(1)
    async with three_nodes(large) as (cluster, peers, first, second):
        asyncio.get_running_loop().call_later(0.4, cluster.network.freeze, first.name)
        assert await peers.get(first.id, large.key.packed, 0.4) is None
        assert peers._partials.nbytes > large.nbytes / 8
        reply = await peers.get(second.id, large.key.packed, 0.35)
        assert reply is not None
        assert reply.payload is not None
        assert reply.payload.data == large.data


@in_virtual_time
async def test_corrupt_prefix_costs_one_extra_request() -> None:
    large = make_payload(1)
    async with three_nodes(large) as (_, peers, first, _):
        key = large.key.packed
        peers._partials.save(asyncio.get_running_loop().time(), key, 0, bytes(large.data[:16]) + bytes(500_000))
        reply = await peers.get(first.id, key, 10.0)
        assert reply is not None
        assert reply.payload is not None
        assert reply.payload.data == large.data
        assert (peers._stats.rejected_payloads, peers._stats.protocol_errors) == (1, 0)
        # This prefix belongs to another payload.
        peers._partials.save(asyncio.get_running_loop().time(), key, 0, bytes(500_000))
        reply = await peers.get(first.id, key, 10.0)
        assert reply is not None
        assert reply.payload is not None
        assert peers._stats.rejected_payloads == 1


@in_virtual_time
async def test_concurrent_resumes_from_two_replicas_are_both_valid() -> None:
    large = make_payload(1)
    async with three_nodes(large) as (_, peers, first, second):
        peers._partials.save(asyncio.get_running_loop().time(), large.key.packed, 0, large.data[:1_000_000])
        replies = await asyncio.gather(*(peers.get(node.id, large.key.packed, 10.0) for node in (first, second)))
        assert all(reply is not None and reply.payload is not None for reply in replies)
        assert (peers._stats.rejected_payloads, peers._stats.protocol_errors) == (0, 0)


@in_virtual_time
async def test_unsolicited_partial_payload_closes_connection() -> None:
    large = make_payload(1)
    async with three_nodes(large) as (_, peers, first, _):
        response = PeerResponse(messages.Found(7), (large.data,), large.nbytes)
        respond = first.responder.respond

        def respond_with_offset(peer, request, blob):
            return response if isinstance(request, messages.Get) else respond(peer, request, blob)

        first.responder.respond = respond_with_offset
        assert await peers.get(first.id, large.key.packed, 10.0) is None
        assert peers._stats.protocol_errors == 1


@in_virtual_time
async def test_interrupted_batch_retains_complete_payloads() -> None:
    entries = [make_payload(image, rows=250) for image in range(8)]  # 1 MB each
    keys = [entry.key.packed for entry in entries]
    async with three_nodes(*entries) as (cluster, peers, first, second):
        get_task = asyncio.ensure_future(peers.get_many(first.id, keys, 10.0, {}))
        await asyncio.sleep(0.8)
        await cluster.crash(1)
        found = await get_task
        assert found is not None
        assert 1 <= len(found) < 8
        assert all(found[entry.key.packed].data == entry.data for entry in entries if entry.key.packed in found)
        assert len(peers._partials) == 1  # The start of the next payload is also retained.
        rest = await peers.get_many(second.id, [key for key in keys if key not in found], 10.0, {})
        assert rest is not None
        assert len(found) + len(rest) == 8
