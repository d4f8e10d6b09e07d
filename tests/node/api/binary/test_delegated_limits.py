"""A node bounds the images that members delegate to it, and keeps room for the interactive ones."""

import asyncio
from hashlib import sha256

import pytest
from edgecache.node.api.binary import delegated as module
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.messages import Encode, NotEncoded
from edgecache.simulations.machines.virtual_time import in_virtual_time

from benchmarks.shared_jobs_simulated import start_fleet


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
