"""Compares the numpy pooling head and text tower with transformers."""

import numpy as np
import torch
import transformers
from edgecache.encoder.models.siglip import PoolingHead, TextTower
from edgecache.encoder.native.tensor_file import index_tensors


@torch.no_grad()
def test_embeddings_match_transformers(tmp_path):
    torch.manual_seed(0)
    sizes = {"hidden_size": 24, "intermediate_size": 40, "num_hidden_layers": 2, "num_attention_heads": 3}
    model = transformers.SiglipModel(transformers.SiglipConfig(text_config=sizes, vision_config=sizes)).eval()
    for parameter in model.parameters():  # Biases start at zero, which would hide mistakes.
        parameter += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(tmp_path)
    tensors, ids = index_tensors(tmp_path / "model.safetensors"), torch.randint(32_000, (1, 64))
    image, text = model.vision_model(torch.randn(1, 3, 224, 224)), model.text_model(ids)
    pooled, embedded = (
        PoolingHead(tensors, 3)(image.last_hidden_state[0].numpy()),
        TextTower(tensors, 3)(ids[0].tolist()),
    )
    np.testing.assert_allclose(pooled, image.pooler_output.numpy(), atol=2e-5, strict=True)
    np.testing.assert_allclose(embedded, text.pooler_output.numpy(), atol=2e-5, strict=True)
