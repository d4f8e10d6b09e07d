"""Tests for the weight reduction options."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from edgecache.encoder.models.vit import SWIGLU, VisionTransformer, VitShape
from edgecache.encoder.runtimes import Array, Runtime
from edgecache.encoder.shortcuts.build import build, run_batched
from edgecache.encoder.shortcuts.exits import compute_cosines
from edgecache.encoder.shortcuts.options import Options
from edgecache.encoder.shortcuts.shortcuts import Shortcuts, SlimOptions
from edgecache.encoder.shortcuts.slim import slim_model
from edgecache.encoder.workbench import candidates
from edgecache.protocol.errors import InvalidValue

from tests.encoder.small_vit import make_small_vit

ON_ONNX = Options(Runtime.ONNX, shortcuts=Shortcuts(is_bridged=True))


@pytest.mark.parametrize(
    ("what", "nearest"),
    [
        (SlimOptions(channels=0.75), 0.995),
        (SlimOptions(rank=0.75), 0.97),
        (SlimOptions(heads=2 / 3), 0.99),
        (SlimOptions(kernels=(1,)), 0.995),
    ],
)
def test_exported_slim_model_approximates_baseline(what: SlimOptions, nearest: float, sample_images: Array) -> None:
    model = make_small_vit(depth=2)
    built = build(model, replace(ON_ONNX, slim=what), sample_images)
    actual = np.concatenate([built.tower(image[None]) for image in sample_images[:8]])
    expected = run_batched(model, torch.from_numpy(sample_images[:8]))
    assert nearest < float(compute_cosines(torch.from_numpy(actual), expected).mean()) < 0.99999


def test_a_slim_model_has_fewer_weights(small_model: VisionTransformer, sample_images: Array) -> None:
    pixels = torch.from_numpy(sample_images)
    cut = slim_model(small_model, SlimOptions(heads=2 / 3, channels=0.5, rank=0.5), pixels)
    weights = [sum(weight.numel() for weight in model.blocks.parameters()) for model in (cut, small_model)]
    assert weights[0] < 0.45 * weights[1]
    assert slim_model(small_model, SlimOptions(), pixels) is small_model


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (Options(slim=SlimOptions(channels=0.0)), "channels 0: expected a fraction above 0 and at most 1"),
        (Options(slim=SlimOptions(rank=1.5)), "rank 1.5: expected a fraction above 0 and at most 1"),
        (Options(slim=SlimOptions(kernels=(7,))), r"kernels \(7,\): blocks are 0 to 3"),
        (Options(slim=SlimOptions(kernels=(1,), heads=0.5)), "kernels .* and heads 0.5: choose one"),
        (Options(slim=SlimOptions(kernels=(1,)), shortcuts=Shortcuts(merge=4)), "kernels .* and fewer tokens"),
    ],
)
def test_invalid_slim_options_are_rejected(
    options: Options, message: str, small_model: VisionTransformer, sample_images: Array
) -> None:
    with pytest.raises(InvalidValue, match=message):
        build(small_model, options, sample_images)
    with pytest.raises(InvalidValue, match=r"small_side 24 and kernels"):
        Options(slim=SlimOptions(kernels=(1,)), small_side=24)


def test_gated_mlp_rejects_channel_pruning(sample_images: Array) -> None:
    gated = VisionTransformer(VitShape(activation=SWIGLU))
    with pytest.raises(InvalidValue, match="this model's are gated"):
        slim_model(gated, SlimOptions(channels=0.5), torch.from_numpy(sample_images))
    offered = candidates.list_slim_options(gated.shape, [0, 1, 2, 3])
    assert all(what.channels == what.rank == 1 for what in offered)


def test_default_slim_options_preserve_fingerprint() -> None:
    assert b"slim" not in Options().serialize()
    assert Options(slim=SlimOptions(heads=0.5)).serialize() != Options(slim=SlimOptions(channels=0.5)).serialize()
    assert not Options(slim=SlimOptions(heads=0.5)).is_full_model


def test_a_tuner_tries_slim_models_of_every_kind() -> None:
    tried = [options.slim for options in candidates.list_single_shortcuts(VitShape(), [3, 2, 1, 0])]
    for field in ("heads", "channels", "rank", "kernels"):
        assert any(getattr(what, field) != getattr(SlimOptions(), field) for what in tried)
    together = candidates.list_combinations(VitShape())
    assert any(options.shortcuts.merge and options.slim != SlimOptions() for options in together)
    assert any(options.exits and options.small_side for options in together)
