"""Loads a Hugging Face safetensors checkpoint into `VisionTransformer`."""

from __future__ import annotations

from pathlib import Path

import torch

from ..native.checkpoint import Checkpoint
from .vit import VisionTransformer


def load(directory: Path) -> VisionTransformer:
    """Load the vision tower saved in `directory` as a float32 model in evaluation mode.

    The model outputs transformers' `last_hidden_state`, including the class token. Raises `InvalidValue` if the
    checkpoint is unreadable, unsupported or inconsistent with its configuration.
    """
    checkpoint = Checkpoint(directory)
    model = VisionTransformer(checkpoint.shape)
    model.load_state_dict({name: torch.from_numpy(values) for name, values in checkpoint.state_dict().items()})
    return model.eval()
