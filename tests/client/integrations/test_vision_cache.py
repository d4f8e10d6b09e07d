"""Tests for the mlx-vlm integration. MLX targets Macs, so they use fakes."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from types import ModuleType, SimpleNamespace
from typing import Any

import edgecache
import ml_dtypes
import numpy as np
import pytest
from edgecache.client.integrations.vision_cache import VisionCache

from tests.client.integrations.shelf import Shelf, settled

CAT, DOG = (np.full((4, 6), number, np.float32) for number in (1, 2))


class Array(np.ndarray):
    """As much of `mlx.core.array` as is used."""

    def __new__(cls, values: Any) -> Array:
        return np.array(values).view(cls)


@dataclass
class Config:
    model_type: str = "qwen2_vl"
    scale: int = 1
    text_config: dict[str, int] = field(default_factory=dict)


class Model:
    """Embeds a text with pictures as mlx-vlm's models do."""

    def __init__(self, kind: str = "qwen2_vl", weight: float = 0.1) -> None:
        self.config = Config(kind)
        self.weight = weight
        self.runs = 0

    def parameters(self) -> list[tuple[str, Any]]:
        return [("language_model.norm", Array([1.0])), ("vision_tower.w", Array([self.weight]))]

    def get_input_embeddings(self, input_ids: Any, pixel_values: Any = None, **given: Any) -> Any:
        features = given.get("cached_image_features")
        if features is None:
            self.runs += 1
            features = Array((pixel_values * self.weight).astype(ml_dtypes.bfloat16))
        return self.merge_input_ids_with_image_features(7, features, input_ids)

    @staticmethod
    def merge_input_ids_with_image_features(token: int, image_features: Any, input_ids: Any) -> Any:
        return image_features


Model.__module__ = "mlx_vlm.models.invented"


def key_of(pixel_values: Any, **given: Any) -> str:
    return f"processed:{hash(pixel_values.tobytes())}"


@pytest.fixture(autouse=True)
def mlx(monkeypatch: pytest.MonkeyPatch) -> None:
    types = {"bfloat16": np.dtype(ml_dtypes.bfloat16), "float32": np.float32, "uint16": np.uint16, "uint8": np.uint8}
    modules: dict[str, dict[str, Any]] = {
        "mlx": {},
        "mlx.core": {"array": Array, **types},
        "mlx.utils": {"tree_flatten": lambda tree: tree},
        "mlx_vlm": {"__version__": "0.7.12"},
        "mlx_vlm.vision_cache": {"processed_image_key": key_of},
    }
    for name, inside in modules.items():
        module = ModuleType(name)
        vars(module).update(inside)
        monkeypatch.setitem(sys.modules, name, module)
        parent, _, own = name.rpartition(".")
        if parent:
            setattr(sys.modules[parent], own, module)


def answer(model: Model, pixels: Any, cache: VisionCache | None = None) -> Any:
    """As mlx-vlm's `generate`."""
    given = {}
    if cache is not None and (cached := cache.get(key_of(pixels))) is not None:
        given["cached_image_features"] = cached
    said = model.get_input_embeddings([7], pixels, **given)
    settled()
    return said


def test_image_is_encoded_once_across_devices() -> None:
    shelf, plain = Shelf(), Model()
    for expected_runs in (2, 0):
        model = Model()
        cache = edgecache.vision_cache(model, client=shelf)
        for pixels in (CAT, CAT, DOG, CAT):
            given, expected = answer(model, pixels, cache), answer(plain, pixels)
            assert (given.dtype, given.shape) == (expected.dtype, expected.shape)
            assert (given == expected).all()
        assert model.runs == expected_runs


def test_different_weights_do_not_share_features() -> None:
    shelf = Shelf()
    for weight in (0.1, 0.2):
        model = Model(weight=weight)
        answer(model, CAT, edgecache.vision_cache(model, client=shelf))
        assert model.runs == 1


def test_key_of_an_aborted_call_is_not_reused() -> None:
    model, shelf = Model(), Shelf()
    cache = edgecache.vision_cache(model, client=shelf)
    assert cache.get(key_of(CAT)) is None  # and then Ctrl-C
    answer(model, DOG)
    assert not shelf.held
    assert cache.get(key_of(CAT)) is None


def test_without_a_node_the_model_works_as_before() -> None:
    model, shelf = Model(), Shelf()
    shelf.dies_after = 0
    cache = edgecache.vision_cache(model, client=shelf)
    assert (answer(model, CAT, cache) == answer(Model(), CAT)).all()
    assert answer(model, CAT, cache) is not None
    assert model.runs == 2


def test_put_preserves_the_shape() -> None:
    model, shelf = Model("gemma4"), Shelf()
    model.encode_image = None
    cache = edgecache.vision_cache(model, client=shelf)
    features = Array(np.arange(24, dtype=np.float32).reshape(1, 4, 6))
    assert cache.get("processed:1") is None
    cache.put("processed:1", features)
    cache.put("processed:2", [features, features])
    settled()
    assert (cache.get("processed:1") == features).all()
    assert cache.get("processed:1").shape == (1, 4, 6)
    assert cache.get("processed:2") is None


def test_unsupported_model_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    model, shelf = Model("qwen3_vl"), Shelf()
    answer(model, CAT, edgecache.vision_cache(model, client=shelf))
    assert not shelf.gets
    assert (
        "qwen3_vl runs its vision tower for every image; supported model types: gemma3, paligemma, qwen2" in caplog.text
    )
    with pytest.raises(edgecache.InvalidValue, match=r"SimpleNamespace: expected a model returned by mlx_vlm\.load"):
        edgecache.vision_cache(SimpleNamespace())
