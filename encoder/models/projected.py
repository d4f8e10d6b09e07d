"""Joint image-text embeddings from CLIP and SigLIP, for `hf:ID?output=projected` specs.

Each image or text maps to one vector, and "a photo of a cat" is closer to images of cats than to other images. Both
towers and their projection heads use transformers' implementation.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray

from ...protocol.errors import ImageError, InvalidValue
from ...protocol.texts import is_text
from ..description import Description
from ..images.preprocessing import Preprocessing
from .checkpoint import read_config
from .image_encoder import ImageEncoder
from .tokenizer import TOKENIZER as TOKENIZER
from .tokenizer import TOKENIZER_CONFIG as TOKENIZER_CONFIG
from .tokenizer import TextTokenizer
from .torch_encoder import check_finite_weights

FAMILIES = ("clip", "siglip")
_LISTED_NAMES_MAX = 5  # Tensor names listed in one error message.


class Projector:
    """Embeds images and text in a shared space using a model's two towers."""

    def __init__(self, directory: Path) -> None:
        """Load the model and tokenizer in `directory`. Raises `InvalidValue` if either is unusable."""
        transformers.utils.logging.set_verbosity_error()  # type: ignore[no-untyped-call]
        transformers.utils.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
        try:
            if (family := read_config(directory).get("model_type")) not in FAMILIES:
                expected = " or ".join(FAMILIES)
                raise InvalidValue(
                    f"a model of type {str(family)!a} has no text tower: expected {expected}, or no ?output="
                )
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
        self._tokenizer = TextTokenizer(directory, str(family), int(text.max_position_embeddings))

    def embed_image(self, pixels: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the embedding (1, 1, dim) of preprocessed pixels (1, 3, side, side)."""
        with torch.inference_mode():
            return _extract_embedding(self.model.get_image_features(pixel_values=torch.from_numpy(pixels)))

    def embed_text(self, file: bytes) -> NDArray[np.float32]:
        """Return the embedding (1, 1, dim) of a wrapped text. Raises `ImageTooLarge` if it is too long."""
        tokens = self._tokenizer.encode_file(file)
        with torch.inference_mode():
            return _extract_embedding(self.model.get_text_features(input_ids=torch.tensor([tokens])))


class ProjectedEncoder(ImageEncoder):
    """Encodes each image or text as a single embedding."""

    def __init__(self, description: Description, preprocessing: Preprocessing, projector: Projector) -> None:
        super().__init__(description, preprocessing, projector.embed_image)
        self._projector = projector

    def encode_batch(self, images: Sequence[bytes]) -> list[NDArray[np.float32] | ImageError]:
        """Return a float32 embedding (1, dim) for each image or text, or an `ImageError` in place of a bad input."""
        embeddings = iter(super().encode_batch([file for file in images if not is_text(file)]))
        return [self._encode_text(file) if is_text(file) else next(embeddings) for file in images]

    def _encode_text(self, file: bytes) -> NDArray[np.float32] | ImageError:
        try:
            vector: NDArray[np.float32] = self._projector.embed_text(file)[0]
        except ImageError as error:
            return error
        return vector


def _extract_embedding(output: Any) -> NDArray[np.float32]:
    """Return the pooled output of a transformers model as float32 (batch, 1, dim)."""
    vector: NDArray[np.float32] = output.pooler_output.float().numpy()[:, None]
    return vector
