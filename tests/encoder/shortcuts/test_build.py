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


def cosines(model: VisionTransformer, options: Options, pictures: Array) -> Array:
    tower = build(model, options, pictures).tower
    made = np.concatenate([tower(picture[None]) for picture in pictures])
    return compute_cosines(torch.from_numpy(made), run_batched(model, torch.from_numpy(pictures)))


@pytest.mark.parametrize(
    ("runtime", "precision", "nearest"),
    [
        (Runtime.TORCH, Precision.BFLOAT16, 0.999),
        (Runtime.ONNX, Precision.FLOAT32, 0.999999),
        (Runtime.ONNX, Precision.INT8, 0.99),
        (Runtime.OPENVINO, Precision.INT8_STATIC, 0.98),
        (Runtime.OPENVINO, Precision.INT8_BFLOAT16, 0.98),
    ],
)
def test_every_precision_approximates_baseline(
    runtime: Runtime, precision: Precision, nearest: float, tiny_model: VisionTransformer, pictures: Array
) -> None:
    assert cosines(tiny_model, Options(runtime, precision), pictures[:12]).mean() > nearest


def test_bridge_recovers_fidelity(tiny_model: VisionTransformer, pictures: Array) -> None:
    fitted, held_out = pictures[::2], pictures[1::2]
    wanted = run_batched(tiny_model, torch.from_numpy(held_out))
    made = [
        compute_cosines(
            torch.from_numpy(build(tiny_model, Options(shortcuts=cuts), fitted).tower(held_out)), wanted
        ).mean()
        for cuts in (Shortcuts(side=24, depth=3), Shortcuts(side=24, depth=3, is_bridged=True))
    ]
    assert made[1] > made[0] + 0.01


def test_only_low_detail_images_use_low_resolution(tiny_model: VisionTransformer, pictures: Array) -> None:
    options = Options(small_side=24, small_bits=2.5)
    tower = build(tiny_model, options, pictures).tower
    assert isinstance(tower, DetailRoutingTower)
    wall, noise = np.zeros((1, 3, 32, 32), np.float32), np.random.default_rng(0).normal(size=(1, 3, 32, 32))
    both = np.concatenate([wall, noise.astype(np.float32)])
    features = tower(both)
    assert tower.low_resolution_count == 1
    plain = run_batched(tiny_model, torch.from_numpy(both)).numpy()
    assert np.abs(features[1] - plain[1]).max() < 1e-4
    assert np.abs(features[0] - plain[0]).max() > 1e-3


def test_cascade_reruns_only_low_confidence_images(tiny_model: VisionTransformer, pictures: Array) -> None:
    cascade = Options(Runtime.ONNX, shortcuts=Shortcuts(is_bridged=True), small_side=24, is_cascade=True)
    built = build(tiny_model, cascade, pictures, required=FidelityTarget(0.85))
    assert isinstance(built.tower, CascadeTower)
    made = np.concatenate([built.tower(picture[None]) for picture in pictures])
    assert 0 < built.tower.low_resolution_count < len(pictures)
    wanted = run_batched(tiny_model, torch.from_numpy(pictures))
    near = compute_cosines(torch.from_numpy(made), wanted)
    assert (near > 0.999).sum() == len(pictures) - built.tower.low_resolution_count
    assert near[near <= 0.999].mean() > 0.85
    everybody = build(tiny_model, replace(cascade, shortcuts=Shortcuts(), small_sureness=-1.0), pictures)
    assert everybody.tower(pictures[:1]).shape == (1, 64, 192)
    with pytest.raises(InvalidValue, match="a cascade requires small_side and cannot be combined with pruning"):
        Options(is_cascade=True)


def test_lower_fidelity_target_routes_more_images_to_low_resolution(
    tiny_model: VisionTransformer, pictures: Array
) -> None:
    options = Options(small_side=24)
    bits = [
        build(tiny_model, options, pictures, required=FidelityTarget(wanted)).options.small_bits
        for wanted in (0.5, 0.97, 1.1)
    ]
    assert bits[0] >= bits[1] >= bits[2]
    assert bits[0] > bits[2]


def test_graphs_for_a_batch_and_for_one_image_agree(tiny_model: VisionTransformer, pictures: Array) -> None:
    options = Options(Runtime.ONNX, shortcuts=Shortcuts(merge=6))
    one = build(tiny_model, options, pictures).tower
    four = build(tiny_model, options, pictures, batch=4).tower
    alone = np.concatenate([one(picture[None]) for picture in pictures[:4]])
    assert np.abs(four(pictures[:4]) - alone).max() < 1e-3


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


def test_full_resolution_images_can_exit_early(tiny_model: VisionTransformer, pictures: Array) -> None:
    cuts = Shortcuts(merge=4)
    options = Options(Runtime.ONNX, shortcuts=cuts, exits=(2,), exit_sureness=(-2.0,), small_side=24, small_bits=2.5)
    tower = build(tiny_model, options, pictures).tower
    assert isinstance(tower, DetailRoutingTower)
    assert isinstance(tower.main, EarlyExitTower)
    wall, noise = np.zeros((1, 3, 32, 32), np.float32), np.random.default_rng(0).normal(size=(1, 3, 32, 32))
    made = [tower(picture) for picture in (wall, noise.astype(np.float32))]
    assert [features.shape for features in made] == [(1, 64, 192)] * 2
    assert (tower.low_resolution_count, tower.main.exit_counts) == (1, [1, 0])
