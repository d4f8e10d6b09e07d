"""`edgecache-encoder train`: distills a teacher into a smaller encoder using unlabeled images."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ...common.progress import ProgressBar
from ...protocol.errors import InvalidValue
from ..images.image_set import ImageSet
from ..models import vit_file
from ..models.vit import VisionTransformer
from ..runtimes import Array
from ..runtimes.torch_graph import TorchGraph
from ..shortcuts.towers import SingleGraphTower, Tower
from ..shortcuts.weight_compression import measure_sparsity
from . import measure
from .distill import Distiller, Recipe, create_student
from .export_command import load_square_encoder
from .measure import Measurement

HELD_OUT_MAX = 200
SUFFIX = ".safetensors"
_LOG_INTERVAL_S = 30.0
_TIMED_IMAGES = 8


@dataclass(frozen=True, slots=True)
class StudentSize:
    """The student's dimensions. A value of 0 selects the teacher's width or head count, or half of its depth."""

    depth: int = 0
    dim: int = 0
    heads: int = 0


def train(
    teacher: str,
    images: Path,
    out: Path,
    size: StudentSize,
    recipe: Recipe,
    *,
    minutes: float,
    count: int,
    threads: int,
) -> tuple[str, list[Measurement], dict[str, Any]]:
    """Train a student and save it to `out`. Return a summary line, measurements of both models and their conditions.

    The cosine similarities are NaN if the student's width differs from the teacher's.
    """
    if out.suffix != SUFFIX:
        raise InvalidValue(f"{out}: expected a file name that ends in {SUFFIX}")
    torch.set_num_threads(threads)
    encoder = load_square_encoder(teacher)
    model, preprocessing = encoder.model, encoder.preprocessing
    dataset = ImageSet.read(images, preprocessing, count, "train")
    if len(dataset.pixels) < 2:
        raise InvalidValue(f"{len(dataset.pixels)} images, at least 2 required for training and evaluation")
    held_out, train_set = dataset.split(max(1, min(HELD_OUT_MAX, len(dataset.pixels) // 10)))
    student = create_student(model, size.depth or max(1, model.shape.depth // 2), size.dim, size.heads)
    before = _add_fidelity(
        Measurement("", 0.0), _wrap_as_tower(student), _wrap_as_tower(model), held_out.pixels
    ).cosine_mean
    steps = _run_training(Distiller(model, student, recipe), torch.from_numpy(train_set.pixels), minutes)
    vit_file.save(student, out, preprocessing)
    rows = _compare_models(model, student, held_out.pixels)
    after = rows[1]
    line = (
        f"{out}: {student.shape.depth} blocks of {student.shape.dim}, {_count_parameters(student):,} weights, "
        f"{measure_sparsity(student):.0%} linear-layer sparsity; {steps} steps; cosine to the teacher {before:.4f} at "
        f"first, now {after.cosine_mean:.4f}, on {len(held_out.pixels)} images held out; {after.ms:.1f} ms per image, "
        f"the teacher {rows[0].ms:.1f}"
    )
    return line, rows, measure.describe_conditions(encoder, len(held_out.pixels), threads=threads)


def _run_training(distiller: Distiller, pixels: Tensor, minutes: float) -> int:
    """Train on randomly flipped batches for `minutes`, remove fake quantization and return the step count."""
    generator = torch.Generator().manual_seed(0)
    started = time.perf_counter()
    steps = 0
    with ProgressBar("training", log_interval_s=_LOG_INTERVAL_S) as bar:
        while (progress := (time.perf_counter() - started) / (60 * minutes)) < 1:
            chosen = pixels[torch.randint(len(pixels), (distiller.recipe.batch,), generator=generator)]
            mirrored = torch.rand(len(chosen), 1, 1, 1, generator=generator) < 0.5
            losses = distiller.step(torch.where(mirrored, chosen.flip(3), chosen), progress)
            steps += 1
            bar.update(progress, f"step {steps}: " + ", ".join(f"{name} {loss:.4f}" for name, loss in losses.items()))
    distiller.finish()
    return steps


def _compare_models(teacher: VisionTransformer, student: VisionTransformer, pixels: Array) -> list[Measurement]:
    """Measure the latency and size of both models, and the student's fidelity to the teacher."""
    names = {"teacher": teacher, "student": student}
    towers = {name: _wrap_as_tower(model) for name, model in names.items()}
    ms = measure.time_towers(towers, pixels[:_TIMED_IMAGES])
    rows = [Measurement(name, ms[name], megabytes=4 * _count_parameters(model) / 1e6) for name, model in names.items()]
    return measure.add_speedups(
        [rows[0], _add_fidelity(rows[1], towers["student"], towers["teacher"], pixels)], [True, False]
    )


def _add_fidelity(row: Measurement, student: Tower, teacher: Tower, pixels: Array) -> Measurement:
    """Return `row` with the student's cosine similarities to the teacher, or NaN if their shapes differ."""
    features, target = (measure.compute_features(tower, pixels, 32) for tower in (student, teacher))
    if features.shape != target.shape:
        return replace(row, cosine_mean=math.nan, cosine_min=math.nan, cosine_token=math.nan)
    return measure.add_fidelity(row, features, target, None, None)


def _wrap_as_tower(model: VisionTransformer) -> Tower:
    return SingleGraphTower(TorchGraph(model))


def _count_parameters(model: VisionTransformer) -> int:
    return sum(weight.numel() for weight in model.parameters())
