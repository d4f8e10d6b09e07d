"""An image encoder on the native runtime."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from ..description import Description
from ..hub.model_files import get_cache_directory
from ..images.preprocessing import Preprocessing
from ..native.load import load_tower
from ..native.recipes import Recipe
from .image_encoder import ImageEncoder


class NativeEncoder(ImageEncoder):
    """Runs the checkpoint in `directory` with `recipe`. `check_source` and the errors are as for `load_tower`."""

    is_model_reentrant = True

    def __init__(
        self,
        description: Description,
        preprocessing: Preprocessing,
        directory: Path,
        recipe: Recipe,
        threads: int,
        check_source: Callable[[], None] = lambda: None,
    ) -> None:
        size, weights_id = (preprocessing.height, preprocessing.width), description.identity.fingerprint.hex()
        tower = load_tower(
            directory,
            size,
            recipe,
            get_cache_directory(),
            weights_id,
            threads,
            allow_float=False,
            check_source=check_source,
        )
        super().__init__(description, preprocessing, tower)
        self.tower, self.runtime = tower, tower.runtime
