"""Tests for detecting an encoder's center crop."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import numpy as np
import pytest
from edgecache.client.video.frame_reuse.center_crop import detect_crop, make_probe_image
from edgecache.encoder.load import load
from edgecache.protocol.keys import digest_of

from tests.client.video.films import bmp


@pytest.mark.parametrize("part", [7 / 8, 1.0, None])
async def test_detects_center_crop_or_whole_image(part: float | None) -> None:
    async def encode(pixels: Any) -> Any:
        height, width = pixels.shape[:2]
        side = height if part is None else round(height * part)
        top, left = (height - side) // 2, 0 if part is None else (width - side) // 2
        visible = pixels[top : top + side, left : width - left].astype(np.float32)
        return SimpleNamespace(note={}, array=visible.mean(2)[::9, ::9] - 127)

    assert await detect_crop(encode) == part


async def test_tiny_model_uses_the_full_central_square() -> None:
    encoder = load("edgecache/tiny")

    async def encode(pixels: Any) -> Any:
        return SimpleNamespace(note={}, array=encoder.encode_batch([bmp(pixels)])[0])

    assert await detect_crop(encode) == 1.0


def test_probe_images_are_stable_across_releases() -> None:
    """Otherwise, nodes would encode the probe images again."""
    digests = [digest_of(make_probe_image(part).tobytes()).hex()[:8] for part in (None, 7 / 8, 1.0)]
    assert digests == ["39fcad6d", "f81efdfc", "8030de0a"]


async def test_tiled_encoder_gets_only_one_probe():
    encode = AsyncMock(return_value=SimpleNamespace(note={"grid": "3x4", "connector": [0.5]}))
    assert await detect_crop(encode) is None
    assert encode.await_count == 1
