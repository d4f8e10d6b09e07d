"""SmolVLM and Idefics3 as `int8:` and `hf:` models."""

import json
import sys
from hashlib import sha256
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import transformers
from edgecache.encoder.load import load
from edgecache.encoder.native import kernels
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue, UnsupportedImage
from edgecache.protocol.noted_arrays import get_note
from edgecache.protocol.texts import wrap_text

from tests.prerequisites import report_missing
from tests.small_vlm import TILE_TOKENS, WIDTH, draw_png, open_image, save_vlm

WIDE = draw_png(300, 120)


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch, one_thread):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def update(path, **settings):
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))


@pytest.mark.parametrize(("kind", "family", "cosine_min"), [("int8", "Idefics3", 0.99), ("hf", "SmolVLM", 0.99999)])
def test_features_are_the_models_image_tokens(tmp_path, kind, family, cosine_min):
    model, processor = save_vlm(tmp_path / "vlm", family)
    encoder = load(f"{kind}:{tmp_path}/vlm")
    for file, grid in (WIDE, "1x2"), (draw_png(90, 100), "2x2"):
        (features,) = encoder.encode_batch([file])
        pixels = processor.image_processor([[open_image(file)]], return_tensors="pt")["pixel_values"]
        expected = model.model.connector(model.model.vision_model(pixels[0]).last_hidden_state).reshape(-1, WIDTH)
        assert get_note(features)["grid"] == grid
        assert torch.cosine_similarity(torch.from_numpy(features), expected).min() > cosine_min
    assert isinstance(encoder.encode_batch([wrap_text("a cat")])[0], UnsupportedImage)


def test_note_has_the_preprocessing_and_the_language_models_first_norm(tmp_path):
    model, _ = save_vlm(tmp_path / "vlm", image_mean=[0.4, 0.5, 0.6], resample=2)
    (features,) = load(f"int8:{tmp_path}/vlm").encode_batch([WIDE])
    note = get_note(features)
    expected = {"size": 64, "max_image_size": 32, "resample": 2, "image_mean": [0.4, 0.5, 0.6]}
    assert json.loads(note["preprocessing"]).items() >= expected.items()
    assert note["first_norm"].array().tolist() == model.model.text_model.layers[0].input_layernorm.weight[:32].tolist()


def test_bits_and_recipe_are_pinned_on_every_kernel(tmp_path, monkeypatch):
    save_vlm(tmp_path / "vlm")
    monkeypatch.setitem(sys.modules, "transformers", None)
    for name in kernels.NAMES:
        monkeypatch.setattr(kernels, "choose_kernel", Mock(return_value=name))
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / name))
        encoder = load(f"int8:{tmp_path}/vlm")
        (features,) = encoder.encode_batch([WIDE])
        assert f"({name}, recipe fast," in encoder.runtime
        assert sha256(features).hexdigest()[:16] == "6bc395d674055e6d"


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_bits_and_recipe_of_smolvlm_are_pinned():
    try:
        encoder = load("int8:HuggingFaceTB/SmolVLM-256M-Instruct")
    except EncoderUnavailable as error:
        report_missing("hub", str(error))
    (features,) = encoder.encode_batch([draw_png(400, 100)])
    assert "recipe balanced" in encoder.runtime
    assert (features.shape, sha256(features).hexdigest()[:16]) == ((5 * 64, 576), "d6e3fce36c0dfc17")


def test_each_tiling_has_its_own_identity(tmp_path):
    save_vlm(tmp_path / "vlm")
    split = load(f"int8:{tmp_path}/vlm")
    save_vlm(tmp_path / "vlm", do_image_splitting=False)
    whole = load(f"int8:{tmp_path}/vlm")
    (features,) = whole.encode_batch([WIDE])
    assert whole.identity != split.identity
    assert (np.shape(features), get_note(features)["grid"]) == ((TILE_TOKENS, WIDTH), "0x0")


@pytest.mark.parametrize("kind", ["int8", "hf"])
def test_errors_recommend_no_spec_that_fails_too(tmp_path, kind):
    save_vlm(tmp_path / "vlm")
    spec = f"{kind}:{tmp_path}/vlm"
    for output in "?output=pooled", "?output=projected":
        with pytest.raises(InvalidValue, match="has only its image tokens"):
            load(spec + output)
    path = tmp_path / "vlm/config.json"
    update(path, vision_config=json.loads(path.read_text())["vision_config"] | {"hidden_act": "relu"})
    with pytest.raises(InvalidValue, match=r"relu.*edgecache\.cached") as raised:
        load(spec)
    assert "hf:" not in str(raised.value)


@pytest.mark.parametrize("kind", ["int8", "hf"])
@pytest.mark.parametrize("output", ["", "?output=pooled", "?output=projected"])
def test_another_vlm_is_sent_to_cached(tmp_path, kind, output):
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    config = transformers.LlavaConfig(
        vision_config={"model_type": "clip_vision_model", "image_size": 16, "patch_size": 8, **sizes},
        text_config={"model_type": "llama", "vocab_size": 16, **sizes},
    )
    transformers.LlavaForConditionalGeneration(config).save_pretrained(tmp_path / "llava")
    transformers.CLIPImageProcessor(size=16, crop_size=16).save_pretrained(tmp_path / "llava")
    with pytest.raises(InvalidValue, match=r"type 'llava'.*edgecache\.cached") as raised:
        load(f"{kind}:{tmp_path}/llava{output}")
    assert "hf:" not in str(raised.value)
