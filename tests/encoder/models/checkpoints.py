"""Small random checkpoints of the architectures that the native runtime reads."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

transformers = pytest.importorskip("transformers")

TEXT = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1, "vocab_size": 8}
t = transformers

SMALL = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "image_size": 32,
    "patch_size": 8,
}

MODELS: dict[str, Callable[[], Any]] = {
    "vit": lambda: t.ViTModel(t.ViTConfig(**SMALL, layer_norm_eps=1e-3)),
    "vit without biases": lambda: t.ViTModel(t.ViTConfig(**SMALL, qkv_bias=False)),
    "vit in a classifier": lambda: t.ViTForImageClassification(t.ViTConfig(**SMALL, num_labels=3)),
    "deit": lambda: t.DeiTModel(t.DeiTConfig(**SMALL)),
    "clip": lambda: t.CLIPModel(t.CLIPConfig(text_config=TEXT, vision_config=SMALL, projection_dim=16)),
    "clip alone": lambda: t.CLIPVisionModel(t.CLIPVisionConfig(**SMALL, hidden_act="gelu")),
    "siglip": lambda: t.SiglipModel(t.SiglipConfig(text_config=TEXT, vision_config=SMALL)),
    "siglip alone": lambda: t.SiglipVisionModel(t.SiglipVisionConfig(**SMALL)),
    "dinov2": lambda: t.Dinov2Model(t.Dinov2Config(**SMALL, mlp_ratio=3)),
    "dinov2 with a gate": lambda: t.Dinov2Model(t.Dinov2Config(**SMALL, use_swiglu_ffn=True)),
    "dinov2 with registers": lambda: t.Dinov2WithRegistersModel(t.Dinov2WithRegistersConfig(**SMALL)),
}


def saved(kind: str, directory: Path) -> Any:
    """Save a model of that kind in `directory`, without the many zeros and ones of a new model."""
    torch.manual_seed(0)
    model = MODELS[kind]().eval()
    with torch.no_grad():
        for weight in model.parameters():
            weight.copy_(torch.randn_like(weight) * 0.3)
    model.save_pretrained(directory)
    return getattr(model, "vision_model", None) or getattr(model, "vit", None) or model
