"""Compares the pooling heads and text towers with transformers, and their bits between kernels."""

import numpy as np
import pytest
import torch
import transformers
from edgecache.encoder.native import kernels
from edgecache.encoder.native.checkpoint import index_checkpoint, parse_shape, read_config
from edgecache.encoder.native.float_layers import Weights
from edgecache.encoder.native.heads import load_head
from edgecache.encoder.native.text_tower import TEXT_DEFAULTS, TextTower

SIZES = {"hidden_size": 24, "intermediate_size": 40, "num_hidden_layers": 2, "num_attention_heads": 3}


@pytest.mark.parametrize(("family", "end_id"), [("siglip", 7), ("clip", 7), ("clip", 2)])
@torch.no_grad()
def test_embeddings_match_transformers_and_are_the_same_on_every_kernel(family, end_id, tmp_path):
    torch.manual_seed(0)
    text_config = SIZES | {"vocab_size": 50, "max_position_embeddings": 9, "eos_token_id": end_id}
    config = transformers.AutoConfig.for_model(family, text_config=text_config, vision_config=SIZES)
    model = transformers.AutoModel.from_config(config).eval()
    for parameter in model.parameters():  # Biases start at zero, which would hide mistakes.
        parameter += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(tmp_path)
    pixels, ids = torch.randn(1, 3, 224, 224), [3, 9, 49, 4, 20, 7, 0, 7, 0]
    tokens = model.vision_model(pixels).last_hidden_state[0].numpy()
    expected = torch.cat(
        [model.get_image_features(pixels).pooler_output, model.get_text_features(torch.tensor([ids])).pooler_output]
    )
    results, config = set(), read_config(tmp_path)
    for name in kernels.NAMES:
        weights = Weights(kernels.open_kernel(2, name), index_checkpoint(tmp_path))
        head = load_head(weights, family, parse_shape(config), is_projected=True)
        actual = np.concatenate([head(tokens), TextTower(weights, config)(ids)])
        np.testing.assert_allclose(actual, expected.numpy(), atol=2e-5, strict=True)
        results.add(actual.tobytes())
    assert len(results) == 1


@pytest.mark.parametrize(("family", "defaults"), TEXT_DEFAULTS.items())
def test_text_defaults_match_transformers(family, defaults):
    config = transformers.AutoConfig.for_model(family).text_config
    assert {name: getattr(config, name) for name in defaults} == defaults
