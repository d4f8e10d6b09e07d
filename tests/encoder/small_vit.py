"""A narrow model for tests that do not depend on what the bundled model has learned."""

from __future__ import annotations

from pathlib import Path

import torch
from edgecache.encoder.models import vit_file
from edgecache.encoder.models.vit import VisionTransformer, VitShape
from edgecache.encoder.spec import TINY_PREPROCESSING

DIM = 24


def make_small_vit(depth: int = 4) -> VisionTransformer:
    """Return a random model with the bundled model's input size, 64 tokens, three heads and ten classes.

    Fitting a bridge takes a second for the bundled model and milliseconds for this one. The time of an ONNX export
    depends on `depth` rather than on the width.
    """
    torch.manual_seed(0)
    model = VisionTransformer(VitShape(stem=(), dim=DIM, depth=depth)).eval()
    with torch.no_grad():
        for weight in model.blocks.parameters():
            weight.add_(0.1 * torch.randn_like(weight))  # Otherwise, the blocks would hardly change their input.
    return model


def save_small_vit(directory: Path, depth: int) -> str:
    """Save a model of `make_small_vit` in `directory`, and return its encoder spec."""
    path = directory / "small.safetensors"
    vit_file.save(make_small_vit(depth), path, TINY_PREPROCESSING)
    return f"vit:{path}"
