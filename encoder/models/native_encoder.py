"""An image encoder on the native runtime."""

from __future__ import annotations

from pathlib import Path

from ..description import Description
from ..hub.model_files import get_cache_directory
from ..images.preprocessing import Preprocessing
from ..native.load import load_tower
from ..native.recipes import Recipe
from .image_encoder import ImageEncoder


class NativeEncoder(ImageEncoder):
    """Runs the checkpoint in `directory` with `recipe`. Raises `InvalidValue` if the checkpoint is unsupported."""

    is_model_reentrant = True

    def __init__(
        self, description: Description, preprocessing: Preprocessing, directory: Path, recipe: Recipe, threads: int
    ) -> None:
        size, weights_id = (preprocessing.height, preprocessing.width), description.identity.fingerprint.hex()
        # torch is faster for a model that needs float32.
        tower = load_tower(directory, size, recipe, get_cache_directory(), weights_id, threads, allow_float=False)
        super().__init__(description, preprocessing, tower)
        self.tower, self.runtime = tower, tower.runtime
