"""Tests for building optimized towers from options."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from edgecache.encoder.models.vit import VisionTransformer
from edgecache.encoder.runtimes import Array, Runtime
from edgecache.encoder.shortcuts.build import build, run_batched
from edgecache.encoder.shortcuts.exits import FidelityTarget, compute_cosines
from edgecache.encoder.shortcuts.options import Options, Precision
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from edgecache.encoder.shortcuts.towers import CascadeTower, DetailRoutingTower, EarlyExitTower
from edgecache.protocol.errors import InvalidValue

from tests.encoder.small_vit import DIM, make_small_vit


def cosines(model: VisionTransformer, options: Options, images: Array) -> Array:
    tower = build(model, options, images).tower
    features = np.concatenate([tower(image[None]) for image in images])
    return compute_cosines(torch.from_numpy(features), run_batched(model, torch.from_numpy(images)))


@pytest.mark.parametrize(
    ("runtime", "precision", "min_cosine"),
    [
        (Runtime.TORCH, Precision.BFLOAT16, 0.999),
        (Runtime.ONNX, Precision.FLOAT32, 0.999999),
        (Runtime.ONNX, Precision.INT8, 0.99),
        (Runtime.OPENVINO, Precision.INT8_STATIC, 0.98),
        (Runtime.OPENVINO, Precision.INT8_BFLOAT16, 0.98),
    ],
)
def test_every_precision_approximates_baseline(
    runtime: Runtime, precision: Precision, min_cosine: float, two_blocks: VisionTransformer, sample_images: Array
) -> None:
    images = sample_images[:4]  # One for each level of detail.
    assert cosines(two_blocks, Options(runtime, precision), images).mean() > min_cosine


def test_bridge_recovers_fidelity(tiny_model: VisionTransformer, sample_images: Array) -> None:
    fitted, held_out = sample_images[::2], sample_images[1::2]
    expected = run_batched(tiny_model, torch.from_numpy(held_out))
    mean_cosines = [
        compute_cosines(
            torch.from_numpy(build(tiny_model, Options(shortcuts=shortcuts), fitted).tower(held_out)), expected
        ).mean()
        for shortcuts in (Shortcuts(side=24, depth=3), Shortcuts(side=24, depth=3, is_bridged=True))
    ]
    assert mean_cosines[1] > mean_cosines[0] + 0.01


def test_only_low_detail_images_use_low_resolution(tiny_model: VisionTransformer, sample_images: Array) -> None:
    options = Options(small_side=24, small_bits=2.5)
    tower = build(tiny_model, options, sample_images).tower
    assert isinstance(tower, DetailRoutingTower)
    flat, noise = np.zeros((1, 3, 32, 32), np.float32), np.random.default_rng(0).normal(size=(1, 3, 32, 32))
    both = np.concatenate([flat, noise.astype(np.float32)])
    features = tower(both)
    assert tower.low_resolution_count == 1
    baseline = run_batched(tiny_model, torch.from_numpy(both)).numpy()
    assert np.abs(features[1] - baseline[1]).max() < 1e-4
    assert np.abs(features[0] - baseline[0]).max() > 1e-3


def test_cascade_reruns_only_low_confidence_images(sample_images: Array) -> None:
    model = make_small_vit(depth=1)
    cascade = Options(Runtime.ONNX, shortcuts=Shortcuts(is_bridged=True), small_side=24, is_cascade=True)
    built = build(model, cascade, sample_images, required=FidelityTarget(0.85))
    assert isinstance(built.tower, CascadeTower)
    features = np.concatenate([built.tower(image[None]) for image in sample_images])
    assert 0 < built.tower.low_resolution_count < len(sample_images)
    expected = run_batched(model, torch.from_numpy(sample_images))
    similarities = compute_cosines(torch.from_numpy(features), expected)
    assert (similarities > 0.999).sum() == len(sample_images) - built.tower.low_resolution_count
    assert similarities[similarities <= 0.999].mean() > 0.85
    always_low_resolution = build(model, replace(cascade, shortcuts=Shortcuts(), small_sureness=-1.0), sample_images)
    assert always_low_resolution.tower(sample_images[:1]).shape == (1, 64, DIM)
    with pytest.raises(InvalidValue, match="a cascade requires small_side and cannot be combined with pruning"):
        Options(is_cascade=True)


def test_lower_fidelity_target_routes_more_images_to_low_resolution(
    small_model: VisionTransformer, sample_images: Array
) -> None:
    options = Options(small_side=24)
    bits = [
        build(small_model, options, sample_images, required=FidelityTarget(target)).options.small_bits
        for target in (0.5, 0.97, 1.1)
    ]
    assert bits[0] >= bits[1] >= bits[2]
    assert bits[0] > bits[2]


def test_graphs_for_a_batch_and_for_one_image_agree(sample_images: Array) -> None:
    model = make_small_vit(depth=2)
    options = Options(Runtime.ONNX, shortcuts=Shortcuts(merge=6))
    one = build(model, options, sample_images).tower
    four = build(model, options, sample_images, batch=4).tower
    alone = np.concatenate([one(image[None]) for image in sample_images[:4]])
    assert np.abs(four(sample_images[:4]) - alone).max() < 1e-3


def test_options_that_need_images_are_refused_without_them(tiny_model: VisionTransformer) -> None:
    for options in (
        Options(Runtime.OPENVINO, Precision.INT8_STATIC),
        Options(shortcuts=Shortcuts(is_bridged=True)),
        Options(small_side=24),
    ):
        with pytest.raises(InvalidValue, match="none were given"):
            build(tiny_model, options)


def test_unsupported_precision_is_rejected() -> None:
    with pytest.raises(
        InvalidValue, match="onnx in bfloat16: the supported CPU precisions are float32, int8, int8-static"
    ):
        Options(Runtime.ONNX, Precision.BFLOAT16)
    with pytest.raises(InvalidValue, match="torch in int8"):
        Options(Runtime.TORCH, Precision.INT8)


def test_full_resolution_images_can_exit_early(sample_images: Array) -> None:
    shortcuts = Shortcuts(merge=4)
    options = Options(
        Runtime.ONNX, shortcuts=shortcuts, exits=(1,), exit_sureness=(-2.0,), small_side=24, small_bits=2.5
    )
    tower = build(make_small_vit(depth=2), options, sample_images).tower
    assert isinstance(tower, DetailRoutingTower)
    assert isinstance(tower.main, EarlyExitTower)
    flat, noise = np.zeros((1, 3, 32, 32), np.float32), np.random.default_rng(0).normal(size=(1, 3, 32, 32))
    outputs = [tower(image) for image in (flat, noise.astype(np.float32))]
    assert [features.shape for features in outputs] == [(1, 64, DIM)] * 2
    assert (tower.low_resolution_count, tower.main.exit_counts) == (1, [1, 0])
