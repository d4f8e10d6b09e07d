"""Leases for clients, on a cluster in virtual time."""

import asyncio

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.messages import ClaimOutcome, ClientClaim, Declined
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster

COMPUTE, STORED, BUSY = ClaimOutcome
DIGESTS = [bytes([number]) * 32 for number in range(40)]  # Every node owns some.
KEYS = [FeatureKey(digest, EncoderIdentity.declared("model", "1")) for digest in DIGESTS]


async def claim(node, client, compute_ms=1000, **options):
    response = await node.client_handler._leases.respond(
        ClientClaim(DIGESTS, "model", "1", compute_ms, **options), client
    )
    return set(response.message.outcomes)


async def fill(node):
    for key in KEYS:
        payload = payloads.encode(np.ones((1, 8), np.float32), key)
        node.local_writer.store(payload, asyncio.get_running_loop().time())
        await node.replicator.replicate_in_background([payload], asyncio.get_running_loop().time(), 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("waiter", [0, 1], ids=["same node", "other node"])
@pytest.mark.parametrize(
    ("ending", "outcome", "waits_s"),
    [("fill", STORED, 0.5), ("release", COMPUTE, 0.5), ("disconnect", COMPUTE, 0.5), ("hang", COMPUTE, 3.0)],
)
@in_virtual_time
async def test_second_client_waits_until_the_lease_ends(waiter, ending, outcome, waits_s):
    async with LocalCluster() as cluster:
        nodes, now = await cluster.start_many(3, encoder=None), asyncio.get_running_loop().time
        assert await claim(nodes[0], "first") == {COMPUTE}
        started, waiting = now(), asyncio.ensure_future(claim(nodes[waiter], "second", wait_ms=5000))
        await asyncio.sleep(0.5)
        assert not waiting.done()
        if ending == "fill":
            await fill(nodes[0])
        elif ending == "release":
            await claim(nodes[0], "first", release=True)
        elif ending == "disconnect":
            nodes[0].client_handler._leases.revoke_all("first")
        assert (await waiting, now() - started) == ({BUSY}, pytest.approx(waits_s, abs=0.1))
        assert await claim(nodes[waiter], "second") == {outcome}


@in_virtual_time
async def test_fast_client_does_not_wait_for_a_slow_one():
    async with LocalCluster() as cluster:
        one, two = await cluster.start_many(2, encoder=None)
        assert await claim(one, "slow", 1000) == await claim(two, "fast", 100) == {COMPUTE}


@in_virtual_time
async def test_hung_owner_costs_a_tenth_of_the_compute_time():
    async with LocalCluster() as cluster:
        (one, two), now = await cluster.start_many(2, encoder=None), asyncio.get_running_loop().time
        cluster.network.freeze(two.host)
        started = now()
        assert await claim(one, "client") == {COMPUTE}
        assert now() - started <= 0.11


@in_virtual_time
async def test_fast_model_gives_up_on_a_late_owner_without_blaming_it():
    async with LocalCluster() as cluster:
        (one, two), now = await cluster.start_many(2, encoder=None), asyncio.get_running_loop().time
        cluster.network.slow_down(two.host, 0.1)
        started = now()
        assert await claim(one, "client", 40, model_ms=30) == {COMPUTE}
        assert now() - started == pytest.approx(0.015)
        await asyncio.sleep(0.1)
        assert one.peer_selector.is_available(two.id)


@in_virtual_time
async def test_fast_model_keeps_single_flight_on_a_cable():
    async with LocalCluster() as cluster:
        one, two = await cluster.start_many(2, encoder=None)
        assert await claim(one, "first", 40, model_ms=1) == {COMPUTE}
        assert await claim(two, "second", 40, model_ms=1) == {BUSY}


@pytest.mark.parametrize(("ending", "outcome"), [("fill", STORED), ("release", COMPUTE)])
@in_virtual_time
async def test_clients_of_one_node_take_turns_although_the_owner_is_late(ending, outcome):
    async with LocalCluster() as cluster:
        (one, two), now = await cluster.start_many(2, encoder=None), asyncio.get_running_loop().time
        cluster.network.slow_down(two.host, 0.15)
        assert await claim(one, "first") == {COMPUTE}
        started, waiting = now(), asyncio.ensure_future(claim(one, "second", wait_ms=5000))
        await asyncio.sleep(0.5)
        if ending == "fill":
            for key in KEYS:
                one.local_writer.store(payloads.encode(np.ones((1, 8), np.float32), key), now())
        else:
            await claim(one, "first", release=True)
        assert (await waiting, now() - started) == ({BUSY}, pytest.approx(0.5, abs=0.01))
        assert await claim(one, "second") == {outcome}


async def test_invalid_name_is_declined(bare_node):
    response = await bare_node.client_handler._leases.respond(ClientClaim(DIGESTS, "a b\n", "1", 1), "client")
    assert response.message == Declined()
