"""Shared encoder fixtures: the bundled model, a smaller one and sample images."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from edgecache.encoder.models import vit_file
from edgecache.encoder.models.vit import VisionTransformer
from edgecache.encoder.native import load as native_load
from edgecache.encoder.runtimes import Array
from edgecache.encoder.spec import TINY_WEIGHTS

from tests.encoder.exports import export_once
from tests.encoder.native.models import draw_images
from tests.encoder.small_vit import make_small_vit

PHOTOS = Path(__file__).parent.parent.parent / "docs" / "photos"


@pytest.fixture(autouse=True)
def _share_calibration_images(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native_load, "draw_images", draw_images)


@pytest.fixture(autouse=True, scope="module")
def _share_onnx_exports() -> Iterator[None]:
    with patch.object(torch.onnx, "export", export_once):
        yield


@pytest.fixture
def one_thread() -> None:
    """Use one thread. On a busy machine, thread synchronization makes small models ten times slower."""
    torch.set_num_threads(1)


@pytest.fixture(scope="session")
def tiny_model() -> VisionTransformer:
    torch.set_num_threads(1)
    return vit_file.deserialize_model(TINY_WEIGHTS.read_bytes())


@pytest.fixture(scope="session")
def two_blocks(tiny_model: VisionTransformer) -> VisionTransformer:
    """The first half of the bundled model. It has trained weights and every kind of layer, and is quicker to build."""
    model = copy.deepcopy(tiny_model)
    model.blocks, model.shape = model.blocks[:2], replace(model.shape, depth=2)
    return model


@pytest.fixture(scope="session")
def small_model() -> VisionTransformer:
    """A narrow model of four blocks, for tests that need no trained weights."""
    torch.set_num_threads(1)
    return make_small_vit()


@pytest.fixture(scope="session")
def sample_images() -> Array:
    """24 preprocessed images for the bundled model: smooth patterns with low to high detail."""
    rng = np.random.default_rng(0)
    images = []
    for index in range(24):
        side = (2, 4, 8, 16)[index % 4]
        coarse = torch.from_numpy(rng.normal(size=(1, 3, side, side)).astype(np.float32))
        images.append(torch.nn.functional.interpolate(coarse, (32, 32), mode="bicubic").numpy()[0])
    return np.stack(images)
