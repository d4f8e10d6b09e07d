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
from edgecache.integrations.engines.mlx_cache import VisionCache

from tests.integrations.fake_client import FakeClient, settled

CAT, DOG = (np.full((4, 6), number, np.float32) for number in (1, 2))


class Array(np.ndarray):
    """The subset of `mlx.core.array` that the integration uses."""

    def __new__(cls, values: Any) -> Array:
        return np.array(values).view(cls)


@dataclass
class Config:
    model_type: str = "qwen2_vl"
    scale: int = 1
    text_config: dict[str, int] = field(default_factory=dict)


class Model:
    """Embeds a prompt with images in the same way as mlx-vlm's models."""

    def __init__(self, kind: str = "qwen2_vl", weight: float = 0.1) -> None:
        self.config = Config(kind)
        self.weight = weight
        self.runs = 0

    def parameters(self) -> list[tuple[str, Any]]:
        return [("language_model.norm", Array([1.0])), ("vision_tower.w", Array([self.weight]))]

    def get_input_embeddings(self, input_ids: Any, pixel_values: Any = None, **kwargs: Any) -> Any:
        features = kwargs.get("cached_image_features")
        if features is None:
            self.runs += 1
            features = Array((pixel_values * self.weight).astype(ml_dtypes.bfloat16))
        return self.merge_input_ids_with_image_features(7, features, input_ids)

    @staticmethod
    def merge_input_ids_with_image_features(token: int, image_features: Any, input_ids: Any) -> Any:
        return image_features


Model.__module__ = "mlx_vlm.models.invented"


def key_of(pixel_values: Any, **kwargs: Any) -> str:
    return f"processed:{hash(pixel_values.tobytes())}"


@pytest.fixture(autouse=True)
def mlx(monkeypatch: pytest.MonkeyPatch) -> None:
    types = {"bfloat16": np.dtype(ml_dtypes.bfloat16), "float32": np.float32, "uint16": np.uint16, "uint8": np.uint8}
    modules: dict[str, dict[str, Any]] = {
        "mlx": {},
        "mlx.core": {"array": Array, "concatenate": np.concatenate, **types},
        "mlx_vlm": {"__version__": "0.7.12"},
        "mlx_vlm.vision_cache": {"processed_image_key": key_of},
    }
    for name, members in modules.items():
        module = ModuleType(name)
        vars(module).update(members)
        monkeypatch.setitem(sys.modules, name, module)
        parent, _, child = name.rpartition(".")
        if parent:
            setattr(sys.modules[parent], child, module)


def build_key(pixels: Any, **inputs: Any) -> str:
    return sys.modules["mlx_vlm.vision_cache"].processed_image_key(pixels, **inputs)


def generate(model: Model, pixels: Any, cache: VisionCache | None = None) -> Any:
    """Use the cache in the same way as mlx-vlm's `generate`."""
    kwargs = {}
    if cache is not None and (cached := cache.get(build_key(pixels))) is not None:
        kwargs["cached_image_features"] = cached
    embeddings = model.get_input_embeddings([7], pixels, **kwargs)
    settled()
    return embeddings


def test_image_is_encoded_once_across_devices() -> None:
    client, plain = FakeClient(), Model()
    for expected_runs in (2, 0):
        model = Model()
        cache = edgecache.vision_cache(model, client=client)
        for pixels in (CAT, CAT, DOG, CAT):
            actual, expected = generate(model, pixels, cache), generate(plain, pixels)
            assert (actual.dtype, actual.shape) == (expected.dtype, expected.shape)
            assert (actual == expected).all()
        assert model.runs == expected_runs


def test_different_weights_do_not_share_features() -> None:
    client = FakeClient()
    for weight in (0.1, 0.2):
        model = Model(weight=weight)
        generate(model, CAT, edgecache.vision_cache(model, client=client))
        assert model.runs == 1


def test_key_of_an_aborted_call_is_not_reused() -> None:
    model, client = Model(), FakeClient()
    cache = edgecache.vision_cache(model, client=client)
    assert cache.get(key_of(CAT)) is None  # The call is then interrupted.
    generate(model, DOG)
    assert not client.stored
    assert cache.get(key_of(CAT)) is None


def test_without_a_node_the_model_works_as_before() -> None:
    model, client = Model(), FakeClient()
    client.fails_after = 0
    cache = edgecache.vision_cache(model, client=client)
    assert (generate(model, CAT, cache) == generate(Model(), CAT)).all()
    assert generate(model, CAT, cache) is not None
    assert model.runs == 2


def test_put_preserves_the_shape() -> None:
    model, client = Model("gemma4"), FakeClient()
    model.encode_image = None
    cache = edgecache.vision_cache(model, client=client)
    features = Array(np.arange(24, dtype=np.float32).reshape(1, 4, 6))
    assert cache.get("processed:1") is None
    cache.put("processed:1", features)
    cache.put("processed:2", [features, features[0, 1:]])
    cache.put("processed:3", [features, features[..., 1:]])
    settled()
    assert (cache.get("processed:1") == features).all()
    assert cache.get("processed:1").shape == (1, 4, 6)
    assert [array.tolist() for array in cache.get("processed:2")] == [features.tolist(), features[0, 1:].tolist()]
    assert cache.get("processed:3") is None
    assert edgecache.vision_cache(model, client=client).get("processed:1") is None


def test_inputs_that_mlx_vlm_omits_are_in_the_key() -> None:
    cache = edgecache.vision_cache(Model(), client=FakeClient())
    wide, tall = (build_key(CAT, spatial_shapes=Array(shape)) for shape in ([1, 4], [4, 1]))
    assert wide == tall == key_of(CAT)
    cache.put(wide, Array(CAT))
    settled()
    assert cache.get(tall) is None
    assert cache.get(build_key(CAT, spatial_shapes=Array([1, 4]), token_type_ids=Array([0]), top_k=3)) is not None


def test_release_that_keys_by_path_is_bypassed(caplog: pytest.LogCaptureFixture) -> None:
    del sys.modules["mlx_vlm.vision_cache"].processed_image_key
    cache = edgecache.vision_cache(Model(), client=FakeClient())
    for key in ("frame.jpg", ["frame.jpg"]):
        cache.put(key, Array(CAT))
        settled()
        assert cache.get(key) is None
    assert caplog.text.count("identifies images by path") == 1


class Layer(dict):
    """Like an MLX module, a dict of arrays and children with further attributes."""

    parameters = encode_image = None


@pytest.mark.parametrize(
    ("change", "is_hit"),
    [
        (lambda model: model["language_model"].fill(2), True),
        (lambda model: model["tower"]["_buffer"].fill(2), False),
        (lambda model: model["tower"].update(activation=Layer()), False),
        (lambda model: setattr(model["tower"], "eps", 0.1), False),
        (lambda model: setattr(model, "encode_image", lambda pixels: pixels), False),
        (lambda model: model.config.text_config.update(width=2), False),
    ],
)
def test_changes_to_a_live_tower_cause_a_miss(change: Any, is_hit: bool) -> None:
    model = type("Model", (Layer,), {"__module__": Model.__module__, "config": Config("gemma4")})()
    model.update(tower=Layer(_buffer=Array([1.0])), language_model=Array([1.0]))
    cache = edgecache.vision_cache(model, client=FakeClient())
    cache.put(build_key(CAT), Array(CAT))
    settled()
    change(model)
    assert (cache.get(build_key(CAT)) is not None) == is_hit


def test_model_can_have_a_second_cache() -> None:
    model = Model()
    for _ in range(2):
        cache = edgecache.vision_cache(model, client=FakeClient())
        generate(model, CAT, cache)
        generate(model, CAT, cache)
    assert model.runs == 2


def test_unsupported_model_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    model, client = Model("qwen3_vl"), FakeClient()
    generate(model, CAT, edgecache.vision_cache(model, client=client))
    assert not client.gets
    assert (
        "qwen3_vl runs its vision tower for every image; supported model types: gemma3, paligemma, qwen2" in caplog.text
    )
    with pytest.raises(edgecache.InvalidValue, match=r"SimpleNamespace: expected a model returned by mlx_vlm\.load"):
        edgecache.vision_cache(SimpleNamespace())
