"""Images whose keys were put, on devices whose encoder is faster than their network."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import AsyncMock

import numpy as np
import pytest
from edgecache.node.lookup.results import InexactPut, LookupOptions
from edgecache.node.peers.deadline import Deadline
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.listing import is_put_lost
from edgecache.simulations.checkers.consistency.fleet import Fleet
from edgecache.simulations.checkers.consistency.numbered import (
    NumberedEncoder,
    numbered_image,
    numbered_key,
    numbered_payload,
    pack_exactly,
    value_of,
)
from edgecache.simulations.checkers.consistency.workload import MODEL
from edgecache.simulations.machines.virtual_time import in_virtual_time

KEY = numbered_key(1, MODEL)
PUT, MODELS = 1, 2
ENCODE_S, DELAY_S = 0.001, 0.1


@asynccontextmanager
async def corrected(**options):
    """Yield a fleet in which `KEY` was put, and the device that has no copy."""
    fleet = Fleet(3, encoder=lambda _: NumberedEncoder(MODEL, ENCODE_S), pack=lambda _: pack_exactly, **options)
    async with fleet.cluster as cluster:
        replicas = cluster.nodes[0].ring().replicas_of(KEY.packed)
        other, *holders = sorted(range(3), key=lambda device: cluster.nodes[device].id in replicas)
        for number in range(10, 20):  # This times the encoder.
            await upload(cluster.nodes[other], numbered_key(number, MODEL))
        await cluster.nodes[holders[0]].writes.put(numbered_payload(KEY, PUT))
        cluster.network.slow_down(f"n{other}", DELAY_S)
        await asyncio.sleep(12)
        assert KEY.packed not in cluster.nodes[other].store
        yield fleet, other


async def upload(node, key=KEY, **options):
    return await node.lookup.find_and_count(key, numbered_image(MODELS), **options)


@pytest.mark.parametrize("is_bulk", [False, True])
@in_virtual_time
async def test_image_gets_the_put_of_a_slow_peer(is_bulk):
    async with corrected() as (fleet, device):
        assert value_of((await upload(fleet.cluster.nodes[device], is_bulk=is_bulk)).payload) == PUT


@in_virtual_time
async def test_image_gets_a_put_that_only_the_bucket_holds():
    async with corrected(has_cloud=True) as (fleet, device):
        for node in fleet.cluster.nodes:
            node.store.evict(KEY.packed)
        found = await upload(fleet.cluster.nodes[device])
        assert (value_of(found.payload), found.source) == (PUT, Source.CLOUD)


@in_virtual_time
async def test_client_with_a_fast_model_gets_the_put_of_a_slow_peer():
    async with corrected() as (fleet, device):
        deadline = Deadline(asyncio.get_running_loop().time, wait_s=0, timeout_s=0.25, model_s=ENCODE_S)
        found = await fleet.cluster.nodes[device].lookup.find(KEY, LookupOptions(deadline))
        assert value_of(found.payload) == PUT


@pytest.mark.parametrize("is_deleted", [False, True])
@in_virtual_time
async def test_image_without_a_put_waits_for_no_peer(is_deleted):
    async with corrected() as (fleet, device):
        node, now = fleet.cluster.nodes[device], asyncio.get_running_loop().time
        if is_deleted:
            await node.writes.delete([KEY.packed])
        started_at = now()
        found = await upload(node, KEY if is_deleted else numbered_key(2, MODEL))
        assert found.source is Source.ENCODER
        assert now() - started_at < DELAY_S


@in_virtual_time
async def test_image_is_encoded_if_no_holder_of_its_put_responds():
    async with corrected() as (fleet, device):
        fleet.partition(device)
        assert (await upload(fleet.cluster.nodes[device])).source is Source.ENCODER


@in_virtual_time
async def test_delete_wins_over_an_image_that_waits_for_a_put():
    async with corrected() as (fleet, device):
        node = fleet.cluster.nodes[device]
        fleet.partition(device)
        uploading = asyncio.ensure_future(upload(node))
        await asyncio.sleep(DELAY_S)
        await node.writes.delete([KEY.packed])
        await uploading
        assert KEY.packed not in node.store


@pytest.mark.parametrize("scale", [1, 2])
@in_virtual_time
async def test_exact_image_replaces_a_quantized_put_only_with_the_same_values(scale):
    features = np.random.default_rng(0).standard_normal((1, 4), np.float32)
    encoder = NumberedEncoder(MODEL, ENCODE_S)
    encoder.encode = AsyncMock(return_value=features)
    fleet = Fleet(1, encoder=lambda _: encoder, pack=lambda _: pack_exactly)
    async with fleet.cluster as cluster:
        node = cluster.nodes[0]
        put = (await node.writes.put(payloads.encode(scale * features, KEY, codec=payloads.Codec.INT8))).payload
        with nullcontext() if scale == 1 else pytest.raises(InexactPut, match="that were put"):
            assert np.array_equal((await upload(node, min_fidelity=1.0)).payload.array(), features)
        stored = node.store.peek(KEY.packed)
        assert np.array_equal(stored.array(), features if scale == 1 else put.array())
        assert not is_put_lost(put, stored)
