"""Memory, peers and the encoder all return the same array for an image."""

from __future__ import annotations

import asyncio

import numpy as np
from edgecache.node.lookup.results import FoundFeatures
from edgecache.protocol import payload
from edgecache.protocol.features import Source
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.virtual_time import run
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.seeds import examples

NODES = 4
IMAGES = st.lists(st.binary(min_size=1, max_size=40), min_size=1, max_size=4, unique=True)
REQUESTS = st.lists(
    st.tuples(st.integers(0, NODES - 1), st.integers(0, 3), st.booleans(), st.booleans()), min_size=1, max_size=12
)


@settings(max_examples=examples(40))
@given(
    images=IMAGES, requests=REQUESTS, shape=st.tuples(st.integers(1, 5), st.integers(1, 70)), seed=st.integers(0, 99)
)
def test_every_path_gives_an_image_the_same_array(
    images: list[bytes], requests: list[tuple[int, int, bool, bool]], shape: tuple[int, int], seed: int
) -> None:
    """Each request is a node, an image, whether the caller has the image, and whether the test awaits the response."""

    async def scenario() -> None:
        async with Cluster(NODES, seed=seed, encoder=lambda index: ModeledEncoder(tokens=shape[0], dim=shape[1])) as c:
            reference = ModeledEncoder(encode_s=0.0, tokens=shape[0], dim=shape[1])
            expected = {image: payload.encode(await reference.encode(image), c.key(image)) for image in images}
            pending: list[tuple[bytes, asyncio.Task[FoundFeatures | None]]] = []
            for node, index, has_image, is_waited_for in requests:
                image = images[index % len(images)]
                request = c.nodes[node].lookup.find_and_count(c.key(image), image if has_image else None)
                pending.append((image, asyncio.ensure_future(request)))
                if is_waited_for:
                    await pending[-1][1]
            for image, task in pending:
                if (found := await task) is not None:
                    assert found.payload.data == expected[image].data
                    assert np.array_equal(found.payload.array(), expected[image].array())
                    assert found.payload.key == c.key(image)
            for member in c.nodes:  # Every stored entry must also be correct.
                for entry in member.store.memory:
                    assert entry.data == next(p.data for p in expected.values() if p.key == entry.key)

    run(scenario())


def test_the_requests_cover_every_path() -> None:
    async def scenario() -> list[tuple[Source, bytes]]:
        async with Cluster(NODES) as cluster:
            key = cluster.key(b"a photograph")
            holders = cluster.nodes[0].ring().replicas_of(key.packed)
            requester = next(node for node in cluster.nodes if node.id not in holders)
            holder = next(node for node in cluster.nodes if node.id in holders)
            results = []
            for node, image in ((requester, b"a photograph"), (requester, None), (holder, None)):
                found = await node.lookup.find_and_count(key, image)
                assert found is not None
                results.append((found.source, found.payload.array().tobytes()))
            other = next(node for node in cluster.nodes if node.id not in holders and node is not requester)
            found = await other.lookup.find_and_count(key)
            assert found is not None
            results.append((found.source, found.payload.array().tobytes()))
            return results

    results = run(scenario())
    assert [source for source, _ in results] == [Source.ENCODER, Source.MEMORY, Source.MEMORY, Source.PEER]
    assert len({array for _, array in results}) == 1
