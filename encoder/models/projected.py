"""Joint image-text embeddings from CLIP and SigLIP, for `hf:ID?output=projected` specs.

Each image or text maps to one vector, and "a photo of a cat" is closer to images of cats than to other images. Both
towers and their projection heads use transformers' implementation.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue
from ..description import Description
from ..images.preprocessing import Preprocessing
from ..native.checkpoint import read_config
from ..native.heads import check_has_text_tower
from .tokenizer import OptionalTokenizer
from .torch_encoder import ModuleEncoder, check_finite_weights

_LISTED_NAMES_MAX = 5  # Tensor names listed in one error message.


class Projector(torch.nn.Module):
    """Embeds images and text in a shared space using a model's two towers."""

    def __init__(self, directory: Path) -> None:
        """Load the model and tokenizer in `directory`. Raises `InvalidValue` if the model is unusable."""
        super().__init__()
        transformers.utils.logging.set_verbosity_error()  # type: ignore[no-untyped-call]
        transformers.utils.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
        try:
            family = str(read_config(directory).get("model_type"))
            check_has_text_tower(family)
            self.model: Any
            self.model, loading = transformers.AutoModel.from_pretrained(
                directory, use_safetensors=True, trust_remote_code=False, dtype=torch.float32, output_loading_info=True
            )
        except InvalidValue:
            raise
        except Exception as error:  # transformers raises arbitrary exceptions for corrupt files.
            raise InvalidValue(f"{directory.name}: {type(error).__name__}: {error}") from error
        # transformers would silently initialize these weights at random.
        if missing := sorted(map(str, [*loading["missing_keys"], *loading["mismatched_keys"]])):
            raise InvalidValue(
                f"its weights lack {', '.join(missing[:_LISTED_NAMES_MAX])}, or have them in another shape"
            )
        check_finite_weights(self.model)
        self.model.eval()
        text = self.model.config.text_config
        self.side = int(self.model.config.vision_config.image_size)
        self._tokenizer = OptionalTokenizer(directory, family, int(text.max_position_embeddings))

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        """Return the embedding (1, 1, dim) of preprocessed pixels (1, 3, side, side)."""
        embedding: torch.Tensor = self.model.get_image_features(pixel_values=pixels).pooler_output[:, None]
        return embedding

    def embed_text(self, file: bytes) -> NDArray[np.float32]:
        """Return the embedding (1, dim) of a wrapped text. Raises `ImageError` if it cannot be tokenized."""
        tokens = torch.tensor([self._tokenizer.encode_file(file)], device=self.model.device)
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
        return self._projector.embed_text(file)
