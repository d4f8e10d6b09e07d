"""Tests for tracked regions and tiles."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest
from edgecache import Client, SyncClient
from edgecache.client.video.frame_reuse.regions import intersection_over_union, split_into_tiles
from edgecache.protocol.errors import InvalidValue
from PIL import Image

from tests.client.video.films import CORRIDOR, STREET

from .helpers import NOWHERE, capture


def encode(image: Any) -> Any:
    """Return features that depend on the image's content and hardly on its noise."""
    small = Image.fromarray(np.asarray(image)).resize((6, 4), Image.Resampling.BOX)
    return np.asarray(small, np.float32).reshape(6, -1) - 127


MINE: Any = {"encode": encode, "encoder": "mine", "version": "1"}


async def test_jittering_box_is_stabilized() -> None:
    rng = np.random.default_rng(1)
    async with Client(NOWHERE, **MINE) as cache:
        person = cache.stream("cam1").region("person 7")
        results = []
        for _ in range(40):
            results.append(
                await person.encode(capture(CORRIDOR), tuple(np.array([20, 10, 80, 90]) + rng.integers(-1, 2, 4)))
            )
        assert person.stats.reused == sum(features.reused_from is not None for features in results) >= 30
        previous_box = person.box
        assert previous_box is not None
        await person.encode(Image.fromarray(capture(CORRIDOR)), (80, 10, 140, 90))  # walks away
        assert person.box == (80, 10, 140, 90)
        await person.encode(capture(CORRIDOR), (20, 10, 80, 90))  # and comes back
        assert person.box == previous_box


async def test_only_changed_tiles_are_encoded() -> None:
    calls = []

    def counted(image: Any) -> Any:
        calls.append(image.shape)
        return encode(image)

    async with Client(NOWHERE, encode=counted, encoder="mine") as cache:
        camera = cache.stream("cam1")
        for _ in range(3):
            await camera.tiles(CORRIDOR)
        before, frame = len(calls), CORRIDOR.copy()
        frame[:60, :80] = STREET[:60, :80]
        results = await camera.tiles(frame)
        assert calls[before:] == [(60, 80, 3)]
        assert [features.reused_from is None for features in results] == [True, False, False, False]


def test_tiles_cover_the_image() -> None:
    assert split_into_tiles(np.zeros((5, 7, 3)), 2) == [(0, 0, 3, 2), (3, 0, 7, 2), (0, 2, 3, 5), (3, 2, 7, 5)]
    assert intersection_over_union((0, 0, 4, 4), (2, 0, 6, 4)) == pytest.approx(1 / 3)
    assert intersection_over_union((0, 0, 1, 1), (5, 5, 6, 6)) == 0


async def test_invalid_regions_are_rejected() -> None:
    async with Client(NOWHERE, **MINE) as cache:
        camera = cache.stream("cam1")
        region: Any = camera.region("x")
        for box in ((0, 0, 0, 5), (500, 0, 600, 5), (5, 5, 2, 9), (0, 0, float("nan"), 5), (1, 2), "left"):
            with pytest.raises(InvalidValue, match="box"):
                await region.encode(CORRIDOR, box)
        with pytest.raises(InvalidValue, match="expected an array or a Pillow image"):
            await region.encode("photo.jpg", (0, 0, 5, 5))
        with pytest.raises(InvalidValue, match="across 0: expected an integer from 1 to 8"):
            await camera.tiles(CORRIDOR, 0)


async def test_sync_regions_behave_like_async() -> None:
    def scenario() -> None:
        with SyncClient(NOWHERE, **MINE) as cache:
            camera = cache.stream("cam1")
            region = camera.region("door")
            results = [region.encode(capture(CORRIDOR), (10, 10, 90, 90)) for _ in range(10)]
            assert region.stats.reused == sum(features.reused_from is not None for features in results) > 0
            assert region.box == (10, 10, 90, 90)
            assert len(camera.tiles(CORRIDOR, 3)) == 9

    await asyncio.to_thread(scenario)
