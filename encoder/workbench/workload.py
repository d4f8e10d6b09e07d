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
from ..shortcuts.build import BuildResult, build, run_batched
from ..shortcuts.exits import FidelityTarget, measure_block_similarity
from ..shortcuts.options import Options
from . import measure
from .export_command import load_square_encoder

BASELINE_TIME_FRACTION = 0.15
"""The maximum fraction of the time budget spent computing the baseline features."""
IMAGES_MIN = 12
"""The time budget never reduces the image count below this."""
LogFunction = Callable[[str], None]


@dataclass
class Workload:
    """A baseline encoder, separate image sets for fitting and evaluation, and their baseline features.

    Creating a workload encodes every image and sets torch's global thread count.
    """

    spec: str
    encoder: TorchEncoder
    model: VisionTransformer
    fit_set: ImageSet
    eval_set: ImageSet
    threads: int
    batch: int
    log: LogFunction

    def __post_init__(self) -> None:
        torch.set_num_threads(self.threads)
        self.fit_baseline = run_batched(self.model, torch.from_numpy(self.fit_set.pixels)).numpy()
        self.eval_baseline = run_batched(self.model, torch.from_numpy(self.eval_set.pixels)).numpy()
        self.classify = measure.make_classifier(self.model, self.fit_set, self.fit_baseline)

    @classmethod
    def prepare(
        cls,
        spec: str,
        images: Path,
        *,
        count: int,
        threads: int,
        batch: int,
        log: LogFunction,
        fitted_count: int = 0,
        minutes: float | None = None,
        encoder: TorchEncoder | None = None,
    ) -> Workload:
        """Load `count` images, of which `fitted_count` (default: a third) are for fitting, and `encoder` if missing.

        Fewer images are loaded if encoding them would take more than `BASELINE_TIME_FRACTION` of `minutes`. Raises
        `InvalidValue` if the encoder is unsuitable or there are too few images.
        """
        encoder = encoder or load_square_encoder(spec)
        if minutes is not None:
            count = min(
                count,
                max(IMAGES_MIN, int(BASELINE_TIME_FRACTION * 60 * minutes / _time_forward_pass(encoder, threads))),
            )
        if images.suffix == ".npz":  # The archive has its own train and test splits.
            fitting = min(fitted_count or max(1, count // 3), count - 1)
            fitted = ImageSet.read(images, encoder.preprocessing, max(1, fitting), "train")
            measured = ImageSet.read(images, encoder.preprocessing, max(1, count - fitting), "test")
        else:
            everything = ImageSet.read(images, encoder.preprocessing, count)
            if (available := len(everything.pixels)) < 3:
                raise InvalidValue(f"{available} images, at least 3 required for fitting and evaluation")
            fitted, measured = everything.split(min(fitted_count or max(1, available // 3), available - 1))
        log(f"{len(fitted.pixels)} images for fitting, {len(measured.pixels)} for evaluation")
        return cls(spec, encoder, encoder.model, fitted, measured, threads, batch, log)

    @cached_property
    def block_similarity(self) -> list[float]:
        """The mean cosine similarity between each block's input and output tokens."""
        return measure_block_similarity(self.model, torch.from_numpy(self.fit_set.pixels[:64]))

    @property
    def redundant_blocks(self) -> list[int]:
        """The block indexes, starting with the block that changes its input least."""
        return sorted(range(len(self.block_similarity)), key=lambda block: -self.block_similarity[block])

    def build(self, options: Options, cosine_min: float) -> BuildResult:
        """Build the tower for `options` on the fitting images, calibrating any thresholds to a mean of `cosine_min`."""
        return build(
            self.model,
            options,
            self.fit_set.pixels,
            threads=self.threads,
            batch=self.batch,
            required=FidelityTarget(cosine_min),
            baseline=self.fit_baseline,
        )

    def compute_megabytes(self, built: BuildResult) -> float:
        """Return the size in MB of the build's ONNX files, or of the float32 weights if it has none."""
        weights = sum(weight.numel() * 4 for weight in self.model.state_dict().values())
        return (built.model_bytes or weights) / 1e6

    def describe_conditions(self) -> dict[str, Any]:
        """Return the encoder, hardware and settings to report alongside measurements."""
        return measure.describe_conditions(
            self.encoder, len(self.eval_set.pixels), threads=self.threads, batch=self.batch
        )


def _time_forward_pass(encoder: TorchEncoder, threads: int) -> float:
    """Return the seconds that one forward pass takes on a single image."""
    torch.set_num_threads(threads)
    pixels = torch.zeros(1, 3, encoder.preprocessing.height, encoder.preprocessing.width)
    run_batched(encoder.model, pixels)  # Warm up.
    began_at = time.perf_counter()
    run_batched(encoder.model, pixels)
    return time.perf_counter() - began_at


def make_noise_image(encoder: TorchEncoder) -> bytes:
    """Return a PNG of random noise at the encoder's input size."""
    side = max(encoder.preprocessing.height, encoder.preprocessing.width)
    noise: Array = np.random.default_rng(0).integers(0, 256, (side, side, 3)).astype(np.float32)
    file = io.BytesIO()
    Image.fromarray(noise.astype(np.uint8)).save(file, "PNG")
    return file.getvalue()
