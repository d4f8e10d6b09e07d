"""Encoder versions never mix during a rolling upgrade."""

from __future__ import annotations

import asyncio
import random

import numpy as np
import pytest
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.virtual_time import in_virtual_time
from numpy.typing import NDArray

from tests.seeds import soaked

IMAGES = [b"photograph %d" % number for number in range(20)]
SIZE = 5


class Versioned(ModeledEncoder):
    """An encoder whose features depend on its version, too."""

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        return expected(await super().encode(image), self.known.identity.version)


def expected(array: NDArray[np.float32], version: str) -> NDArray[np.float32]:
    return array * np.float32(10 ** int(version))


@pytest.mark.parametrize("seed", [0, *soaked(range(1, 6))])
def test_every_response_matches_version_of_its_node(seed: int) -> None:
    @in_virtual_time
    async def scenario() -> None:
        rng = random.Random(seed)
        responses: dict[str, int] = {}
        async with Cluster(SIZE, seed=seed, encoder=lambda index: Versioned(version="1")) as cluster:

            async def send_requests() -> None:
                while True:
                    await asyncio.sleep(rng.expovariate(1 / 0.02))
                    index, image = rng.randrange(SIZE), rng.choice(IMAGES)
                    if not cluster.is_running(index):
                        continue
                    node = cluster.nodes[index]
                    identity = node.versions.resolver.resolve(None, None)
                    upload = image if rng.random() < 0.7 else None
                    found = await node.lookup.find_and_count(FeatureKey(digest_of(image), identity), upload)
                    assert found is not None or upload is None
                    if found is not None:
                        version = found.payload.key.encoder.version
                        assert version == identity.version
                        assert 10 ** int(version) < np.abs(found.payload.array()).max() < 6 * 10 ** int(version)
                        responses[version] = responses.get(version, 0) + 1

            clients = [asyncio.ensure_future(send_requests()) for _ in range(3)]
            for index in rng.sample(range(SIZE), SIZE):
                await asyncio.sleep(2)
                await (cluster.leave(index) if rng.random() < 0.7 else cluster.crash(index))
                await asyncio.sleep(rng.expovariate(1 / 2))
                cluster.encoders[index] = Versioned(version="2")
                await cluster.restart(index)
            await asyncio.sleep(2)
            await cluster.nodes[0].invalidator.invalidate("modelled", "2")
            await asyncio.sleep(2)
            for task in clients:
                assert not task.done() or task.exception() is None, task.exception()
                task.cancel()
            assert min(responses["1"], responses["2"]) > 50
            stored_versions = [payload.key.encoder.version for node in cluster.nodes for payload in node.store.memory]
            assert set(stored_versions) == {"2"}

    scenario()
