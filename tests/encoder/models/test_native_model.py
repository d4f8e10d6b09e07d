"""Tests for `int8:` models, and for `hf:` models on a device without torch."""

import shutil
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from edgecache.common.extras import install_command
from edgecache.common.text_models import may_read_text
from edgecache.encoder.hub.model_files import get_cache_directory
from edgecache.encoder.load import load, load_reference
from edgecache.encoder.models.agreement import compute_worst_cosine
from edgecache.encoder.native import kernels
from edgecache.encoder.native import load as native_load
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue
from edgecache.protocol.name_hints import can_have_name
from edgecache.protocol.texts import wrap_text

from tests.encoder.native.models import save_with_processor

from .helpers import (
    SQUARE,
    TEXT,
    VISION,
    load_without_torch,
    photograph,
    saved,
    transformers,
    update_config,
    with_texts,
)

POOLED, PROJECTED = "?output=pooled", "?output=projected"
IMAGE, FILE = photograph()


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch, one_thread):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def encode(encoder, file=FILE):
    return encoder.encode_batch([file])[0]


@torch.no_grad()
def save_and_run(directory, class_name, **settings):
    """Save a model of transformers' class, and return its vision tower's output for the photograph."""
    torch.manual_seed(0)
    model_type = getattr(transformers, class_name)
    settings = VISION | settings
    if class_name == "SiglipForImageClassification":
        settings = {"vision_config": settings, "text_config": TEXT}
    model = model_type(model_type.config_class(**settings)).eval()
    for parameter in model.parameters():  # Zeros and ones would hide mistakes.
        parameter += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(directory)
    processor = transformers.ViTImageProcessor(size=SQUARE, resample=3, image_mean=[0.4, 0.5, 0.6], image_std=0.3)
    processor.save_pretrained(directory)
    return getattr(model, "vision_model", model.base_model)(**processor(IMAGE, return_tensors="pt"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("class_name", "settings"),
    [
        ("ViTModel", {"qkv_bias": False, "pooler_output_size": 20, "hidden_act": "quick_gelu"}),
        ("DeiTModel", {"hidden_act": "gelu_new", "num_attention_heads": 4}),
        ("CLIPVisionModel", {"hidden_act": "gelu"}),
        ("SiglipVisionModel", {"hidden_act": "quick_gelu"}),
        ("Dinov2Model", {"use_swiglu_ffn": True, "image_size": 48, "layerscale_value": 0.5, "apply_layernorm": False}),
        ("Dinov2WithRegistersModel", {"num_register_tokens": 2, "mlp_ratio": 2, "image_size": 56, "qkv_bias": False}),
        ("ViTForImageClassification", {}),
        ("DeiTForImageClassificationWithTeacher", {}),
        ("SiglipForImageClassification", {}),
    ],
)
def test_each_family_matches_transformers_with_unusual_settings(class_name, settings, tmp_path):
    result = save_and_run(tmp_path, class_name, layer_norm_eps=0.1, **settings)
    tokens, pooled = result.last_hidden_state[0], result.pooler_output
    if "Classification" in class_name:
        pooled = tokens.mean(dim=0, keepdim=True) if "Siglip" in class_name else tokens[:1]
    for output, expected in (("", tokens.numpy()), (POOLED, pooled.numpy())):
        reference = load_reference(f"hf:{tmp_path}{output}")
        lossless = load_without_torch(f"hf:{tmp_path}{output}")
        quantized = load_without_torch(f"int8:{tmp_path}{output}")
        assert lossless.identity == reference.identity
        assert lossless.shape == quantized.shape == expected.shape
        for encoder in (reference, lossless):
            np.testing.assert_allclose(encode(encoder), expected, atol=2e-3, strict=True)
        assert compute_worst_cosine(encode(quantized), expected) > 0.995
        assert quantized.identity.name == f"int8:{tmp_path.name}{output}"
        assert quantized.identity.fingerprint != reference.identity.fingerprint
        assert not may_read_text(quantized.identity.name)
        assert not can_have_name(f"int8:{tmp_path}", reference.identity.name)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["clip", "siglip"])
def test_projected_output_embeds_images_and_texts(kind, tmp_path):
    source = f"{with_texts(kind, tmp_path)}{PROJECTED}"
    reference = load_reference(f"hf:{source}")
    lossless = load_without_torch(f"hf:{source}")
    quantized = load_without_torch(f"int8:{source}")
    assert lossless.identity == reference.identity
    assert may_read_text(quantized.identity.name)
    for file in (FILE, wrap_text("a cat")):
        assert compute_worst_cosine(encode(lossless, file), encode(reference, file)) > 0.9999
        assert compute_worst_cosine(encode(quantized, file), encode(reference, file)) > 0.995


def assert_needs_transformers(source, setting):
    for load_spec, kind in ((load, "int8"), (load_without_torch, "hf")):
        with pytest.raises(InvalidValue, match=f"{setting}.* hf extra") as raised:
            load_spec(f"{kind}:{source}")
        assert install_command("hf") in str(raised.value)


@pytest.mark.parametrize(
    ("setting", "value"),
    [("hidden_act", "relu"), ("head_dim", 8), ("is_causal", True), ("patch_size", [8, 16]), ("pooler_act", "relu")],
)
def test_unimplemented_setting_is_named_and_runs_on_transformers(setting, value, tmp_path):
    result = save_and_run(tmp_path, "ViTModel", **{setting: value})
    if setting == "pooler_act":
        assert_needs_transformers(f"{tmp_path}{POOLED}", setting)
        assert load(f"int8:{tmp_path}").shape == (17, 32)  # The tokens do not depend on it.
        actual, expected = encode(load_reference(f"hf:{tmp_path}{POOLED}")), result.pooler_output
    else:
        assert_needs_transformers(tmp_path, setting)
        actual, expected = encode(load_reference(f"hf:{tmp_path}")), result.last_hidden_state[0]
    np.testing.assert_allclose(actual, expected.numpy(), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "changes", "setting"),
    [
        ("config.json", {"model_type": "swin"}, "swin"),
        ("config.json", {"transformers_weights": "other.safetensors"}, "transformers_weights"),
        ("config.json", {"text_config": TEXT | {"num_hidden_layers": 1}}, "num_hidden_layers"),
        ("config.json", {"text_config": TEXT | {"hidden_act": "relu"}}, "hidden_act"),
        ("preprocessor_config.json", {"do_pad": True, "pad_size": 48}, "do_pad"),
        ("preprocessor_config.json", {"size": 24}, "crop_size"),
        ("preprocessor_config.json", {"use_square_size": True}, "use_square_size"),
        ("preprocessor_config.json", {"image_processor_type": "DonutImageProcessor"}, "image_processor_type"),
    ],
)
def test_settings_of_the_processor_and_text_tower_are_not_ignored(file, changes, setting, tmp_path):
    update_config(with_texts("clip", tmp_path), file, **changes)
    output = "" if setting == "swin" else PROJECTED  # It has no such output, even with transformers.
    assert_needs_transformers(f"{tmp_path}{output}", setting)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"num_channels": 1}, "num_channels 1.*onnx:FILE"),
        ({"model_type": "siglip2_vision_model"}, "NaFlex.*siglip2-base"),
        ({"model_type": "vision-encoder-decoder"}, r"save only model\.encoder"),
    ],
)
def test_model_that_torch_cannot_run_either_is_not_sent_there(changes, message, tmp_path):
    update_config(saved("vit", tmp_path), "config.json", **changes)
    for load_spec in (load_without_torch, load_reference):
        with pytest.raises(InvalidValue, match=message) as raised:
            load_spec(f"hf:{tmp_path}")
        assert "hf extra" not in str(raised.value)


def test_advice_keeps_the_name_and_drops_an_output_that_torch_lacks_too(tmp_path):
    update_config(saved("clip", tmp_path), "preprocessor_config.json", size=24)
    with pytest.raises(InvalidValue) as raised:
        load(f"int8:{tmp_path}{PROJECTED}&name=shelf")
    assert f" 'hf:{tmp_path}?name=shelf' " in str(raised.value)
    assert load_reference(f"hf:{tmp_path}?name=shelf").identity.name == "hf:shelf"


def test_missing_output_is_refused_before_packing(tmp_path):
    save_and_run(tmp_path, "SiglipVisionModel", vision_use_head=False)
    for output, message in ((POOLED, "vision_use_head"), (PROJECTED, "no text tower")):
        with pytest.raises(InvalidValue, match=message):
            load(f"int8:{tmp_path}{output}")
    assert not get_cache_directory().exists()


@pytest.mark.parametrize(("query_gain", "recipe"), [(1, "fast"), (100, "balanced")])
def test_later_starts_reuse_the_first_recipe_that_passed(query_gain, recipe, tmp_path, monkeypatch):
    spec = f"int8:{save_with_processor(tmp_path, query_gain=query_gain)}"
    first = load(spec)
    assert f"recipe {recipe}, probe cosine {first.tower.probe_cosine:.4f}" in first.runtime
    assert 0.9975 <= first.tower.probe_cosine < 1
    monkeypatch.setattr(native_load, "pack_model", Mock(side_effect=AssertionError))
    shutil.copy(tmp_path / "model.safetensors", tmp_path / "backup.safetensors")
    later = load(spec)
    assert (later.identity, later.runtime) == (first.identity, first.runtime)
    assert load(spec + POOLED).runtime == first.runtime


def test_each_recipe_has_its_own_fingerprint(tmp_path):
    spec = f"int8:{save_with_processor(tmp_path)}{POOLED}"
    identities = set()
    for recipe in ("fast", "balanced", "int16", "float32"):
        encoder = load(spec)
        assert f"recipe {recipe}," in encoder.runtime
        identities.add(encoder.identity)
        for packed in get_cache_directory().glob("*.vit"):
            packed.with_suffix(".rejected").touch()
    assert len(identities) == 4


def test_sensitive_float_model_runs_in_float32_without_torch(tmp_path):
    spec = f"hf:{save_with_processor(tmp_path, query_gain=1000)}"
    encoder = load_without_torch(spec)
    assert encoder.runtime.startswith("native float32")
    assert encoder.identity == load_reference(spec).identity


@pytest.mark.slow
@pytest.mark.parametrize("class_name", ["ViTModel", "SiglipForImageClassification"])
def test_every_kernel_gives_the_same_identity_and_bits(class_name, tmp_path, monkeypatch):
    save_and_run(tmp_path, class_name)
    monkeypatch.delattr(np, "tanh")  # Its bits depend on the CPU.
    results = set()
    for index, name in enumerate(kernels.NAMES):
        monkeypatch.setattr(kernels, "choose_kernel", Mock(return_value=name))
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / name))
        encoder = load(f"int8:{tmp_path}{POOLED}", threads=1 + index % 2)
        assert f"({name}," in encoder.runtime
        results.add((encoder.identity, encode(encoder).tobytes()))
    assert len(results) == 1


def test_weights_that_are_replaced_during_packing_are_not_saved(tmp_path, monkeypatch):
    weights = saved("vit", tmp_path) / "model.safetensors"
    pack_model = native_load.pack_model

    def replace_and_pack(*arguments):
        shutil.copy(weights, tmp_path / "new").replace(weights)
        return pack_model(*arguments)

    monkeypatch.setattr(native_load, "pack_model", replace_and_pack)
    with pytest.raises(EncoderUnavailable, match="changed while the model was loading"):
        load(f"int8:{tmp_path}")
    assert [path.suffix for path in get_cache_directory().iterdir()] == [".lock"]
