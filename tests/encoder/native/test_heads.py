"""Compares the pooling heads and text towers with transformers, and their bits between kernels."""

from dataclasses import replace

import numpy as np
import pytest
import torch
import transformers
from edgecache.encoder.native import kernels, recipes, text_tower
from edgecache.encoder.native.checkpoint import index_checkpoint, read_config
from edgecache.encoder.native.float_layers import Weights
from edgecache.encoder.native.heads import load_head
from edgecache.encoder.native.layers import Precision
from edgecache.encoder.native.text_tower import TEXT_DEFAULTS, TextTower

SIZES = {"hidden_size": 24, "intermediate_size": 40, "num_hidden_layers": 2, "num_attention_heads": 3}
IDS = [3, 9, 49, 4, 20, 7, 0, 7, 0]


@torch.no_grad()
def save_model(directory, family, end_id=7):
    torch.manual_seed(0)
    text_config = SIZES | {"vocab_size": 50, "max_position_embeddings": 9, "eos_token_id": end_id}
    config = transformers.AutoConfig.for_model(family, text_config=text_config, vision_config=SIZES)
    model = transformers.AutoModel.from_config(config).eval()
    for parameter in model.parameters():  # Biases start at zero, which would hide mistakes.
        parameter += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(directory)
    return model


def open_text_tower(directory, cache):
    return TextTower(Weights(kernels.open_kernel(), index_checkpoint(directory)), read_config(directory), cache, "id")


@pytest.mark.slow
@pytest.mark.parametrize(("family", "end_id"), [("siglip", 7), ("clip", 7), ("clip", 2)])
@torch.no_grad()
def test_embeddings_match_transformers_and_are_the_same_on_every_kernel(family, end_id, tmp_path):
    model, pixels = save_model(tmp_path, family, end_id), torch.randn(1, 3, 224, 224)
    tokens = model.vision_model(pixels).last_hidden_state[0].numpy()
    expected = torch.cat(
        [model.get_image_features(pixels).pooler_output, model.get_text_features(torch.tensor([IDS])).pooler_output]
    )
    results, config = set(), read_config(tmp_path)
    for name in kernels.NAMES:
        weights = Weights(kernels.open_kernel(2, name), index_checkpoint(tmp_path))
        head = load_head(weights, config, is_projected=True)
        tower = TextTower(weights, config, tmp_path / name, "id")
        assert tower.plan.blocks[0].qkv is Precision.INT16
        actual = np.concatenate([head(tokens), tower(IDS)])
        np.testing.assert_allclose(actual[0], expected[0].numpy(), atol=2e-5, strict=True)
        np.testing.assert_allclose(actual[1], expected[1].numpy(), atol=1e-3, strict=True)
        results.add(actual.tobytes())
    assert len(results) == 1


@pytest.mark.parametrize(("family", "length"), [("siglip", 9), ("clip", 6)])
@torch.no_grad()
def test_text_tower_that_fails_the_probe_runs_in_float32(family, length, tmp_path, monkeypatch):
    monkeypatch.setattr(text_tower, "TEXT", replace(recipes.TEXT, probe_error_max=-1))
    expected = save_model(tmp_path, family).get_text_features(torch.tensor([IDS[:length]])).pooler_output.numpy()
    for _ in range(2):  # The second load finds the result of the probe on disk.
        np.testing.assert_allclose(open_text_tower(tmp_path, tmp_path)(IDS[:length]), expected, atol=2e-5, strict=True)


def test_text_has_the_same_bits_with_a_damaged_or_unwritable_cache(tmp_path):
    save_model(tmp_path, "siglip")
    expected = open_text_tower(tmp_path, tmp_path)(IDS)
    (packed,) = tmp_path.glob("*.vit")
    packed.write_bytes(packed.read_bytes()[::-1])
    for cache in (tmp_path, tmp_path / "config.json"):
        tower = open_text_tower(tmp_path, cache)
        assert tower(IDS).tobytes() == tower(IDS).tobytes() == expected.tobytes()


@pytest.mark.parametrize(("family", "defaults"), TEXT_DEFAULTS.items())
def test_text_defaults_match_transformers(family, defaults):
    config = transformers.AutoConfig.for_model(family).text_config
    assert {name: getattr(config, name) for name in defaults} == defaults
