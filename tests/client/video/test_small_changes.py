"""Small changes force an encode on every reuse path, even if the encoder's cosines would never reveal them."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache import Client
from edgecache.client.video.thumbnails import make_thumbnail
from PIL import Image

from benchmarks.scenes import draw_counters, draw_person, expose, load_photo
from tests.client.video.films import bmp
from tests.client.video.test_stream import NOWHERE

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Connect

SCENE = load_photo(Path(__file__).parents[3] / "docs/photos/coffee.jpg", (480, 270))
EMPTY = list(expose(SCENE, 10, np.random.default_rng(1)))
VISITED = draw_person(EMPTY[-1], 0.05, np.random.default_rng(2))
BLIND: Any = {"encode": lambda _: np.ones((2, 4), np.float32), "encoder": "blind", "version": "1"}


async def differ(one: Any, other: Any) -> bool:
    first, second = await make_thumbnail(one), await make_thumbnail(other)
    assert first is not None
    assert second is not None
    return second.distance(first) == float("inf")


@pytest.mark.parametrize("form", [np.asarray, Image.fromarray, bmp, lambda pixels: pixels // 5])
async def test_figures_and_digits_are_changes_but_noise_is_not(form: Any) -> None:
    rng = np.random.default_rng(3)
    for frame in EMPTY[1:]:
        assert not await differ(form(EMPTY[0]), form(frame))
        assert await differ(form(EMPTY[0]), form(draw_person(frame, 0.05, rng)))
        assert await differ(*map(form, draw_counters((EMPTY[0], frame), 0.05, rng)))


async def test_small_print_on_a_screen_is_a_change() -> None:
    screen, rng = np.full((720, 1280, 3), 240, np.uint8), np.random.default_rng(4)
    for _ in range(10):
        assert await differ(*draw_counters((screen, screen), 10 / 720, rng))


async def test_shared_key_frame_does_not_hide_a_person(connect: Connect, node: LocalNode) -> None:
    first, second = await connect(node, **BLIND), await connect(node, **BLIND)
    shared = await first.stream("yard").encode(EMPTY[0])
    await first.close()
    camera = second.stream("yard")
    for frame in EMPTY:
        await camera.encode(frame[::-1])
    await camera.encode(EMPTY[1])
    assert (await camera.encode(EMPTY[0])).reused_from == shared.key.digest.hex()
    assert (await camera.encode(VISITED)).reused_from is None


async def test_person_forces_an_encode_of_one_tile() -> None:
    async with Client(NOWHERE, **BLIND) as cache:
        for frame in [*EMPTY, VISITED]:
            tiles = await cache.stream("yard").tiles(frame)
        assert sum(tile.reused_from is None for tile in tiles) == 1


async def test_box_that_grew_around_a_new_object_is_not_treated_as_jitter() -> None:
    async with Client(NOWHERE, **BLIND) as cache:
        region = cache.stream("yard").region("door")
        for frame in EMPTY:
            await region.encode(frame, (100, 50, 300, 250))
        assert (await region.encode(EMPTY[0], (100, 50, 320, 250))).reused_from is not None
        frame = EMPTY[0].copy()
        frame[100:114, 310:314] ^= 128
        assert (await region.encode(frame, (100, 50, 320, 250))).reused_from is None
        assert region.box == (100, 50, 320, 250)


async def test_buffer_overwritten_during_a_shared_lookup_keeps_its_frame(
    connect: Connect, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgecache.client.video.shared_key_frames.SYNC_INTERVAL_S", 0.0)
    cache, buffer = await connect(node, **BLIND), VISITED.copy()
    await cache.stream("yard").encode(SCENE)
    asyncio.get_running_loop().call_soon(np.copyto, buffer, SCENE)
    assert (await cache.stream("yard").encode(buffer)).key == (await cache.encode(VISITED)).key
