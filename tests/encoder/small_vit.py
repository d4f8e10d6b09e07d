"""A narrow model for tests that do not depend on what the bundled model has learned."""

from __future__ import annotations

import torch
from edgecache.encoder.models.vit import VisionTransformer, VitShape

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
