"""What a clean shutdown leaves with the other members, and what they then say about it."""

import asyncio

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import SearchableKey
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.links import label_encoder
from edgecache.simulations.consistency.fleet import Fleet
from edgecache.simulations.machines import virtual_time

from tests.simulations.consistency.helpers import SERVER, TOKENS, list_all


@pytest.mark.parametrize("seed", [1, 5, 6])
def test_server_is_away_if_labels_have_fragmented_the_memory_of_its_cameras(seed):
    async def run():
        disk_bytes = {SERVER: 64 << 20, 1: 0, 2: 0}
        fleet = Fleet(3, seed=seed, disk_bytes=disk_bytes, memory_bytes=2 << 20, remembers_peers=True)
        async with fleet.cluster as cluster:
            server, *cameras = cluster.nodes
            await server.encoders.announce(TOKENS)
            await server.encoders.announce(label_encoder(TOKENS.digest))
            tokens = np.random.default_rng(1).standard_normal((257, 384), np.float32)
            keys = [SearchableKey(number.to_bytes(32, "big"), TOKENS) for number in range(100)]
            for stored in [await server.writes.put(payloads.encode(tokens, key)) for key in keys]:
                await server.labels.add(stored.payload, ImageLabel(camera="door", time=1.0))
            held = [set(camera.store.keys()) for camera in cameras]

            await fleet.shut_down(SERVER)
            await asyncio.sleep(0.5)

            listed, away = await list_all(cameras[0])
            assert len(listed) < 100
            assert away == {"n0"}
            assert all(before <= set(camera.store.keys()) for before, camera in zip(held, cameras, strict=True))

    virtual_time.run(run())
