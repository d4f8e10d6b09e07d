"""The torch-based encoder used for the bundled model and Hugging Face models."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from ...protocol.errors import InvalidValue
from ..description import Description
from ..images.preprocessing import Preprocessing
from .image_encoder import ImageEncoder
from .vit import VisionTransformer


class TorchEncoder(ImageEncoder):
    """An image encoder that runs a `VisionTransformer` on the CPU."""

    def __init__(self, description: Description, preprocessing: Preprocessing, model: VisionTransformer):
        super().__init__(description, preprocessing, self._run_model)
        self.model = model

    def _run_model(self, pixels: NDArray[np.float32]) -> NDArray[np.float32]:
        with torch.inference_mode():
            features: NDArray[np.float32] = self.model(torch.from_numpy(pixels)).float().numpy()
        return features


def check_finite_weights(model: nn.Module) -> None:
    """Raise `InvalidValue` if any weight is NaN or infinite, which would corrupt the features of every image."""
    for weight_name, weight in model.state_dict().items():
        if weight.is_floating_point() and not bool(torch.isfinite(weight).all()):
            broken = int((~torch.isfinite(weight)).sum())
            raise InvalidValue(f"{broken} of {weight.numel()} weights in {weight_name} are not finite")
