"""Joint image-text embeddings from CLIP and SigLIP, for `hf:ID?output=projected` specs.

Each image or text maps to one vector, and "a photo of a cat" is closer to images of cats than to other images. Both
towers and their projection heads use transformers' implementation.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue
from ..description import Description
from ..images.preprocessing import Preprocessing
from ..native.checkpoint import read_config
from ..native.tensor_names import JOINT_FAMILIES, format_names
from .pretrained import load_model
from .tokenizer import OptionalTokenizer
from .torch_encoder import ModuleEncoder, check_finite_weights


class Projector(torch.nn.Module):
    """Embeds images and text in a model's shared space. Without a text tower, `tokenizer` is None."""

    def __init__(self, directory: Path) -> None:
        """Load the model and tokenizer in `directory`. Raises `InvalidValue` if the model is unusable."""
        super().__init__()
        family = str(read_config(directory).get("model_type"))
        has_texts = family in JOINT_FAMILIES
        try:
            self.model, missing = load_model(directory, "" if has_texts else "CLIPVisionModelWithProjection")
        except InvalidValue:
            raise
        except Exception as error:  # transformers raises arbitrary exceptions for corrupt files.
            raise InvalidValue(f"{directory.name}: {type(error).__name__}: {error}") from error
        if missing:
            raise InvalidValue(f"its weights lack {format_names(missing)}, or have them in another shape")
        check_finite_weights(self.model)
        self.model.eval()
        self.side = int(self.model.vision_model.config.image_size)
        self.tokenizer = None
        if has_texts:
            tokens_max = int(self.model.config.text_config.max_position_embeddings)
            self.tokenizer = OptionalTokenizer(directory, family, tokens_max)

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        """Return the embedding (1, 1, dim) of preprocessed pixels (1, 3, side, side)."""
        if self.tokenizer is None:
            embedding = self.model(pixel_values=pixels).image_embeds
        else:
            embedding = self.model.get_image_features(pixel_values=pixels).pooler_output
        tokens: torch.Tensor = embedding[:, None]
        return tokens

    def embed_text(self, token_ids: list[int]) -> NDArray[np.float32]:
        """Return the embedding (1, dim) of a tokenized text."""
        tokens = torch.tensor([token_ids], device=self.model.device)
        with torch.inference_mode():
            embedding: NDArray[np.float32] = self.model.get_text_features(input_ids=tokens).pooler_output.cpu().numpy()
        return embedding


class ProjectedEncoder(ModuleEncoder):
    """Encodes each image or text as a single embedding."""

    runtime = "transformers float32"

    def __init__(self, description: Description, preprocessing: Preprocessing, projector: Projector) -> None:
        super().__init__(description, preprocessing, projector)
        self._projector = projector

    def encode_text(self, file: bytes) -> NDArray[np.float32]:
        tokenizer = self._projector.tokenizer
        if tokenizer is None:
            return super().encode_text(file)
        return self._projector.embed_text(tokenizer.encode_file(file))
