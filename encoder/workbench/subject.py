"""The encoder and images on which configurations are fitted and evaluated."""

from __future__ import annotations

import io
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

from ...protocol.errors import InvalidValue
from ..images.image_set import ImageSet
from ..models.torch_encoder import TorchEncoder
from ..models.vit import VisionTransformer
from ..runtimes import Array
from ..shortcuts.build import Built, build, through
from ..shortcuts.exits import Asked, layer_agreement
from ..shortcuts.options import Options
from . import measure
from .export_command import square_encoder

PLAIN_SHARE = 0.15
"""The maximum fraction of the time budget spent computing the baseline features."""
IMAGES_MIN = 12
"""The time budget never reduces the image count below this."""
Say = Callable[[str], None]


@dataclass
class Bench:
    """A baseline encoder, separate image sets for fitting and evaluation, and their baseline features."""

    spec: str
    encoder: TorchEncoder
    model: VisionTransformer
    fitted: ImageSet
    measured: ImageSet
    threads: int
    batch: int
    say: Say

    def __post_init__(self) -> None:
        torch.set_num_threads(self.threads)
        self.plain_fitted = through(self.model, torch.from_numpy(self.fitted.pixels)).numpy()
        self.plain_measured = through(self.model, torch.from_numpy(self.measured.pixels)).numpy()
        self.classify = measure.classifier_for(self.model, self.fitted, self.plain_fitted)

    @classmethod
    def prepare(
        cls,
        spec: str,
        images: Path,
        *,
        count: int,
        threads: int,
        batch: int,
        say: Say,
        fitted_count: int = 0,
        minutes: float | None = None,
    ) -> Bench:
        """Load the encoder and `count` images, using `fitted_count` (default: a third) of them for fitting.

        Fewer images are loaded if encoding them would take more than `BASELINE_TIME_FRACTION` of `minutes`. Raises
        `InvalidValue` if the encoder is unsuitable or there are too few images.
        """
        encoder = square_encoder(spec)
        if minutes is not None:
            count = min(count, max(IMAGES_MIN, int(PLAIN_SHARE * 60 * minutes / _seconds_an_image(encoder, threads))))
        if images.suffix == ".npz":  # The archive has its own train and test splits.
            fitting = min(fitted_count or max(1, count // 3), count - 1)
            fitted = ImageSet.read(images, encoder.preprocessing, max(1, fitting), "train")
            measured = ImageSet.read(images, encoder.preprocessing, max(1, count - fitting), "test")
        else:
            everything = ImageSet.read(images, encoder.preprocessing, count)
            if (available := len(everything.pixels)) < 3:
                raise InvalidValue(f"{available} images, at least 3 required for fitting and evaluation")
            fitted, measured = everything.split(min(fitted_count or max(1, available // 3), available - 1))
        say(f"{len(fitted.pixels)} images for fitting, {len(measured.pixels)} for evaluation")
        return cls(spec, encoder, encoder.model, fitted, measured, threads, batch, say)

    @cached_property
    def agreement(self) -> list[float]:
        """The mean cosine similarity between each block's input and output tokens."""
        return layer_agreement(self.model, torch.from_numpy(self.fitted.pixels[:64]))

    @property
    def least_needed(self) -> list[int]:
        """The block indexes, starting with the block that changes its input least."""
        return sorted(range(len(self.agreement)), key=lambda block: -self.agreement[block])

    def build(self, options: Options, cosine_min: float) -> Built:
        """Build the tower for `options` on the fitting images, calibrating any thresholds to `cosine_min`."""
        return build(
            self.model,
            options,
            self.fitted.pixels,
            threads=self.threads,
            batch=self.batch,
            asked=Asked(cosine_min),
            plain=self.plain_fitted,
        )

    def megabytes(self, built: Built) -> float:
        """Return the size in MB of the build's ONNX files, or of the float32 weights if it has none."""
        weights = sum(weight.numel() * 4 for weight in self.model.state_dict().values())
        return (built.model_bytes or weights) / 1e6

    def about(self) -> dict[str, Any]:
        """Return the encoder, hardware and settings to report alongside measurements."""
        return measure.about(self.encoder, len(self.measured.pixels), threads=self.threads, batch=self.batch)


def _seconds_an_image(encoder: TorchEncoder, threads: int) -> float:
    """Return the seconds that one forward pass takes on a single image."""
    torch.set_num_threads(threads)
    pixels = torch.zeros(1, 3, encoder.preprocessing.height, encoder.preprocessing.width)
    through(encoder.model, pixels)  # Warm up.
    began_at = time.perf_counter()
    through(encoder.model, pixels)
    return time.perf_counter() - began_at


def any_image(encoder: TorchEncoder) -> bytes:
    """Return a PNG of random noise at the encoder's input size."""
    side = max(encoder.preprocessing.height, encoder.preprocessing.width)
    noise: Array = np.random.default_rng(0).integers(0, 256, (side, side, 3)).astype(np.float32)
    file = io.BytesIO()
    Image.fromarray(noise.astype(np.uint8)).save(file, "PNG")
    return file.getvalue()
