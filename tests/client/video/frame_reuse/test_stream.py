"""Tests for feature reuse in `Client.stream`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache import Client, SyncClient
from edgecache.client import client as clients
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.features import Source

from .helpers import CORRIDOR, MINE, NOWHERE, RNG, STREET, capture

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cluster import LocalNode
    from tests.fixtures import Connect, Serve


async def test_static_scene_is_encoded_only_initially_and_for_checks() -> None:
    async with Client(NOWHERE, **MINE) as cache:
        camera = cache.stream("cam1", promise=0.99)
        results = [await camera.encode(capture(CORRIDOR)) for _ in range(50)]
        own = {features.key.digest.hex() for features in results if features.reused_from is None}
        reused = [features for features in results if features.reused_from is not None]
        assert len(reused) >= 40
        assert {features.reused_from for features in reused} <= own
        assert all(features.key.digest.hex() == features.reused_from for features in reused)
        assert {features.source for features in reused} == {Source.MEMORY}
        assert (camera.stats.frames, camera.stats.reused, camera.stats.broken) == (50, len(reused), 0)
        assert camera.stats.checks > 0
        assert (await camera.encode(capture(STREET))).reused_from is None


async def test_reused_features_are_not_stored(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node, **MINE)
    camera = cache.stream("cam1")
    results = [await camera.encode(capture(CORRIDOR)) for _ in range(20)]
    await cache.close()
    assert (
        node.store.count_of(results[0].key.encoder.digest)
        == sum(features.reused_from is None for features in results)
        < 10
    )


async def test_same_name_returns_the_same_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients, "STREAMS_MAX", 2)
    async with Client(NOWHERE, **MINE) as cache:
        first = cache.stream("cam1")
        assert cache.stream("cam2") is not first
        assert cache.stream("cam1") is first
        assert cache.stream("cam3") is not first  # This evicts cam2, the least recently used stream.
        assert cache.stream("cam1") is first


async def test_new_version_stops_reuse_of_older_features() -> None:
    async with Client(NOWHERE, **MINE) as cache:
        camera = cache.stream("cam1")
        for _ in range(20):
            await camera.encode(capture(CORRIDOR))
        cache._core.options.version = "2"
        results = [await camera.encode(capture(CORRIDOR)) for _ in range(40)]
        versions = [features.key.encoder.version for features in results]
        assert versions == sorted(versions)
        assert versions[-1] == "2"


async def test_file_overwritten_during_encoding_is_not_a_key_frame(tmp_path: Path) -> None:
    file = tmp_path / "latest.npy"

    def overwrites(image: Any) -> Any:
        file.write_bytes(RNG.bytes(RNG.integers(1, 1000)))
        return np.ones((2, 3), np.float32)

    from PIL import Image

    async with Client(NOWHERE, encode=overwrites, encoder="mine") as cache:
        for _ in range(5):
            Image.fromarray(CORRIDOR).save(file, "PNG")
            assert (await cache.stream("cam1").encode(file)).reused_from is None


async def test_image_without_a_thumbnail_is_always_encoded(connect: Connect, node: LocalNode) -> None:
    camera = (await connect(node)).stream("cam1")
    depths = np.zeros((20, 20), np.uint16)
    assert [(await camera.encode(depths)).reused_from for _ in range(5)] == [None] * 5
    with pytest.raises(InvalidValue, match="expected bytes, a path"):
        await camera.encode(7)  # type: ignore[arg-type]


async def test_invalid_promise_is_rejected() -> None:
    async with Client(NOWHERE) as cache:
        with pytest.raises(InvalidValue, match=r"promise 99: expected"):
            cache.stream("cam1", promise=99)


async def test_sync_stream_behaves_like_async(node: LocalNode, serve: Serve) -> None:
    url = str((await serve(node)).make_url("/"))

    def scenario() -> None:
        with SyncClient(url, **MINE) as cache:
            results = [cache.stream("cam1").encode(capture(CORRIDOR)) for _ in range(30)]
            assert sum(features.reused_from is not None for features in results) >= 20
            stream = cache.stream("cam1")
            assert stream.stats.frames == 30
            with pytest.raises(InvalidValue):
                cache.stream("cam1", promise=0)
        assert stream.stats.frames == 30

    await asyncio.to_thread(scenario)
