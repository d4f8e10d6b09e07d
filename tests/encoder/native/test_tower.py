"""Compares the forward pass with transformers, and tests its input checks and cancellation."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from edgecache.encoder.allotment import Allotment, Canceled, use_allotment
from edgecache.encoder.native import recipes
from edgecache.encoder.native.load import load_tower
from edgecache.protocol.errors import InvalidValue

from tests.encoder.models.checkpoints import MODELS, saved
from tests.encoder.native.models import MIXED, SIZE, noise, save_model

pytestmark = pytest.mark.usefixtures("one_thread")


def measure_distance(model, directory, recipe, size=(32, 32)):
    pixels = noise(0, 2, 3, *size)
    features = torch.from_numpy(load_tower(directory, size, recipe, directory, "id")(pixels))
    with torch.inference_mode():
        expected = model(pixel_values=torch.from_numpy(pixels)).last_hidden_state
    return float(((features - expected).norm(dim=-1) / expected.norm(dim=-1)).max())


@pytest.mark.slow
@pytest.mark.parametrize("kind", MODELS)
def test_tokens_match_transformers(kind, tmp_path):
    model = saved(kind, tmp_path)
    assert measure_distance(model, tmp_path, recipes.FLOAT32) < 1e-5
    assert measure_distance(model, tmp_path, recipes.LOSSLESS) < 5e-4
    assert measure_distance(model, tmp_path, recipes.DINOV2_SMALL) < 0.05


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dinov2", "dinov2 with registers"])
@pytest.mark.parametrize("size", [(56, 56), (24, 16), (19, 50)])
def test_resized_positions_match_transformers(kind, size, tmp_path):
    assert measure_distance(saved(kind, tmp_path), tmp_path, recipes.FLOAT32, size) < 1e-5


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_other_weight_types_load(dtype, tmp_path):
    model = saved("vit", tmp_path).to(dtype)
    model.save_pretrained(tmp_path)
    assert measure_distance(model.float(), tmp_path, recipes.FLOAT32) < 1e-5


@pytest.fixture
def tower(tmp_path):
    return load_tower(save_model(tmp_path), SIZE, MIXED, tmp_path, "id", threads=2)


def test_invalid_pixels_are_rejected(tower):
    with pytest.raises(InvalidValue, match=r"expected \(batch, 3, 20, 28\)"):
        tower(noise(0, 1, 3, 28, 20))
    with pytest.raises(InvalidValue, match="finite"):
        tower(np.full((1, 3, *SIZE), np.nan, np.float32))


def test_pass_stops_at_the_next_layer_without_affecting_later_ones(tower, monkeypatch):
    pixels, allotment, linear, layers = noise(0, 1, 3, *SIZE), Allotment(), tower.kernel.linear, []
    expected = tower(pixels)

    def cancel_in_third_layer(*arguments):
        layers.append(linear(*arguments))
        allotment.is_canceled = len(layers) == 3

    monkeypatch.setattr(tower.kernel, "linear", cancel_in_third_layer)
    with use_allotment(allotment), pytest.raises(Canceled):
        tower(-pixels)
    assert len(layers) == 3
    assert np.array_equal(tower(pixels), expected)


@pytest.mark.parametrize(("kept_tokens", "remaining"), [(None, 1), (1, 4)])
def test_slow_pass_asks_for_the_next_image_before_its_last_full_layer(tower, monkeypatch, kept_tokens, remaining):
    monkeypatch.setattr("edgecache.encoder.allotment.HANDOVER_S", 0)
    events = []
    monkeypatch.setattr(tower.kernel, "linear", lambda *_: events.append("layer"))
    monkeypatch.setattr(tower.kernel, "attend", lambda *_: None)
    with use_allotment(Allotment(on_finishing=lambda: events.append("finishing"))):
        tower(noise(0, 1, 3, *SIZE), kept_tokens)
    assert events[events.index("finishing") + 1 :] == ["layer"] * remaining


def test_passes_side_by_side_have_the_same_bits(tower):
    def encode(seed):
        with use_allotment(Allotment(threads=1 + seed % 2)):
            return tower(noise(seed, 1, 3, *SIZE)).tobytes()

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(encode, range(40))) == [tower(noise(seed, 1, 3, *SIZE)).tobytes() for seed in range(40)]
