"""Tests for early exits and threshold calibration."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from edgecache.encoder.models.vit import VisionTransformer, VitShape
from edgecache.encoder.runtimes import Array, Runtime
from edgecache.encoder.shortcuts.build import BuildResult, build, run_batched
from edgecache.encoder.shortcuts.exits import (
    FidelityScores,
    FidelityTarget,
    calibrate_thresholds,
    compute_cosines,
    measure_block_similarity,
)
from edgecache.encoder.shortcuts.options import Options
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from edgecache.encoder.shortcuts.towers import EarlyExitTower
from edgecache.protocol.errors import InvalidValue

from tests.encoder.small_vit import DIM, make_small_vit

EXITS = Options(exits=(1, 2), shortcuts=Shortcuts(merge=4, is_bridged=True))


@pytest.fixture(scope="module")
def three_blocks() -> VisionTransformer:
    """A model with one block for each stage of `EXITS`."""
    return make_small_vit(depth=3)


@pytest.fixture(scope="module")
def fitted(three_blocks: VisionTransformer, sample_images: Array) -> BuildResult:
    return build(three_blocks, EXITS, sample_images, required=FidelityTarget(0.985))  # Images leave at every exit.


def reset_exit_counts(tower: object) -> EarlyExitTower:
    """Zero the tower's exit counts and return it."""
    assert isinstance(tower, EarlyExitTower)
    tower.exit_counts = [0] * len(tower.exit_counts)
    return tower


@pytest.mark.parametrize("thresholds", [(2.0, 2.0), (0.0, 0.0), (2.0, 0.0)])
def test_image_takes_first_confident_exit(
    thresholds: tuple[float, ...], small_model: VisionTransformer, sample_images: Array
) -> None:
    options = Options(exits=(1, 2), exit_sureness=thresholds, shortcuts=Shortcuts(merge=4))
    tower = reset_exit_counts(build(small_model, options, sample_images).tower)
    features = tower(sample_images)
    assert features.shape == (24, 64, DIM)
    first = thresholds.index(0.0) if 0.0 in thresholds else 2
    assert tower.exit_counts == [24 if stage == first else 0 for stage in range(3)]


def test_last_stage_matches_baseline_without_shortcuts(small_model: VisionTransformer, sample_images: Array) -> None:
    options = Options(exits=(1, 3), exit_sureness=(2.0, 2.0), shortcuts=Shortcuts(is_bridged=True))
    features = build(small_model, options, sample_images).tower(sample_images[:5])
    assert np.abs(features - run_batched(small_model, torch.from_numpy(sample_images[:5])).numpy()).max() < 1e-5


def test_features_are_independent_of_batch(fitted: BuildResult, sample_images: Array) -> None:
    tower = reset_exit_counts(fitted.tower)
    batched = tower(sample_images)
    assert sum(count > 0 for count in tower.exit_counts) > 1  # The images take different exits.
    alone = np.concatenate([tower(image[None]) for image in sample_images])
    assert np.abs(batched - alone).max() < 1e-4


def test_thresholds_recalibrate_without_refitting(
    fitted: BuildResult, three_blocks: VisionTransformer, sample_images: Array
) -> None:
    other = build(three_blocks, EXITS, sample_images, required=FidelityTarget(0.5))
    assert fitted.options.exit_sureness != other.options.exit_sureness
    assert fitted.exit_calibration is not None
    assert fitted.exit_calibration.compute_thresholds(FidelityTarget(0.5)) == pytest.approx(other.options.exit_sureness)


@pytest.mark.parametrize("runtime", [Runtime.ONNX, Runtime.OPENVINO])
def test_exit_choice_matches_across_runtimes(
    runtime: Runtime, fitted: BuildResult, three_blocks: VisionTransformer, sample_images: Array
) -> None:
    built = build(three_blocks, replace(fitted.options, runtime=runtime), sample_images)
    assert set(built.files) == {"stage0", "leave0", "stage1", "leave1", "stage2"}
    worst = max(float(np.abs(built.tower(p[None]) - fitted.tower(p[None])).max()) for p in sample_images[:8])
    assert worst < 1e-2


def test_headless_model_uses_block_similarity_as_confidence() -> None:
    torch.manual_seed(0)
    model = VisionTransformer(VitShape(stem=(), dim=24, depth=3, classes=0, class_tokens=1)).eval()
    images = torch.randn(16, 3, 32, 32).numpy()
    built = build(
        model, Options(exits=(2,), shortcuts=Shortcuts(is_bridged=True)), images, required=FidelityTarget(0.5)
    )
    assert built.tower(images).shape == (16, 65, 24)
    agreement = measure_block_similarity(model, torch.from_numpy(images))
    assert len(agreement) == 3
    assert all(0 < cosine <= 1 for cosine in agreement)


def test_threshold_maximizes_exits_within_fidelity_target() -> None:
    confidences = [np.array([0.9, 0.8, 0.7, 0.6], np.float32), np.array([0.5, 0.9, 0.8, 0.7], np.float32)]
    cosines = [np.array([1.0, 0.9, 0.5, 0.5], np.float32), np.array([1.0, 0.0, 0.99, 0.99], np.float32)]
    same = [np.array([1, 0, 1, 1], np.float32), np.array([1, 1, 1, 0], np.float32)]
    scores = [FidelityScores(*values) for values in zip(cosines, same, strict=True)]
    first, second = calibrate_thresholds(confidences, scores, FidelityTarget(0.949))
    assert first == pytest.approx(
        0.8
    )  # Two images exit with a mean of 0.95, so only the other two reach the second exit.
    assert second == pytest.approx(0.7)
    first, second = calibrate_thresholds(confidences, scores, FidelityTarget(0.0, agreement=0.75))
    assert first == pytest.approx(0.6)  # Three of the four agree with the baseline's class.
    assert second == 2.0  # No image reaches the second exit.
    assert calibrate_thresholds(confidences[:1], scores[:1], FidelityTarget(0.949, agreement=0.75)) == [
        pytest.approx(0.9)
    ]
    assert calibrate_thresholds(confidences[:1], scores[:1], FidelityTarget(1.01)) == [2.0]


def test_threshold_generalizes_to_unseen_images(tiny_model: VisionTransformer) -> None:
    """Early features look more accurate on the images that a bridge was fitted on than on unseen ones."""
    rng = np.random.default_rng(1)
    sides = rng.choice((2, 4, 8), 100)
    coarse = [torch.from_numpy(rng.normal(size=(1, 3, side, side)).astype(np.float32)) for side in sides]
    images = torch.cat([F.interpolate(image, (32, 32), mode="bicubic") for image in coarse]).numpy()
    options = Options(exits=(2,), shortcuts=Shortcuts(is_bridged=True))
    built = build(tiny_model, options, images[:40], required=FidelityTarget(0.9))
    tower = reset_exit_counts(built.tower)
    features, baseline = (torch.from_numpy(tower(images[40:])), run_batched(tiny_model, torch.from_numpy(images[40:])))
    cosines = compute_cosines(features, baseline)
    exited = cosines[cosines < 0.9999]
    assert len(exited) == tower.exit_counts[0] > 20
    assert exited.mean() > 0.89


def test_invalid_exits_are_rejected(tiny_model: VisionTransformer, sample_images: Array) -> None:
    with pytest.raises(InvalidValue, match="exit after 4 blocks: the model has 4"):
        build(tiny_model, Options(exits=(4,)), sample_images)
    with pytest.raises(InvalidValue, match="expected ascending block counts"):
        Options(exits=(2, 1))
    with pytest.raises(InvalidValue, match="none were given"):
        build(tiny_model, Options(exits=(1,)))
    headless = VisionTransformer(VitShape(stem=(), dim=24, depth=3, classes=0)).eval()
    with pytest.raises(InvalidValue, match=r"an agreement of 0\.98: the model has no head"):
        build(headless, Options(exits=(1,)), sample_images, required=FidelityTarget(agreement=0.98))
