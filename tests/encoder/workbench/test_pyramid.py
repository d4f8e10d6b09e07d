"""Tests for feature pyramids and their export."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from edgecache.encoder.load import load
from edgecache.encoder.models.vit import VisionTransformer, VitShape
from edgecache.encoder.runtimes import Array, Runtime, open_graph
from edgecache.encoder.shortcuts.export import export_onnx, verify_export
from edgecache.encoder.workbench.export_command import export
from edgecache.encoder.workbench.pyramid import FeaturePyramid, parse_scales, split
from edgecache.protocol.errors import InvalidValue

from tests.encoder.small_vit import DIM, save_small_vit

pytestmark = pytest.mark.soak

SHAPE = VitShape(stem=(), dim=24, depth=4, heads=3, class_tokens=1, registers=2, classes=0)


def test_levels_are_resampled_block_outputs() -> None:
    model, pixels = VisionTransformer(SHAPE).eval(), torch.randn(2, 3, 32, 32)
    pyramid = FeaturePyramid(model, (2, 1, 0.5, 0.25)).eval()
    with torch.inference_mode():
        levels = pyramid.compute_levels(pixels)
        assert [tuple(level.shape) for level in levels] == [(2, 24, side, side) for side in (16, 8, 4, 2)]
        tokens = model.embed(pixels)
        for number in (1, 2, 3, 4):
            tokens = model.blocks[number - 1](tokens)
            grid = model.norm(tokens)[:, 3:].transpose(1, 2).unflatten(2, (8, 8))
            level = levels[number - 1]
            if number == 2:
                assert torch.allclose(level, grid, atol=1e-6)
            else:
                assert torch.allclose(level.mean(), grid.mean(), atol=0.05)  # The same image at another scale.
        flat = pyramid(pixels)
        assert flat.shape == (2, 256 + 64 + 16 + 4, 24)
        for level, part in zip(levels, split(flat, pyramid.sides), strict=True):
            assert torch.equal(level.flatten(2).transpose(1, 2), part)


def test_one_level_at_full_scale_is_the_models_own_grid() -> None:
    model, pixels = VisionTransformer(SHAPE).eval(), torch.randn(1, 3, 32, 32)
    with torch.inference_mode():
        assert torch.allclose(FeaturePyramid(model, (1,))(pixels), model(pixels)[:, 3:], atol=1e-6)


def test_export_matches_torch(small_model: VisionTransformer, sample_images: Array) -> None:
    pyramid = FeaturePyramid(small_model, (2, 1, 0.5)).eval()
    graph = open_graph(Runtime.ONNX, export_onnx(pyramid, [torch.from_numpy(sample_images[:1])], ["features"]), 1)
    verify_export(pyramid, graph, [sample_images[1:2]])


def test_a_file_with_a_pyramid_has_its_own_identity(tmp_path: Path) -> None:
    levels = tmp_path / "levels.onnx"
    spec = save_small_vit(tmp_path, depth=2)
    export(spec, levels, "float32", None, (2.0, 1.0))
    one, other = load(spec), load(f"onnx:{levels}")  # A plain export has the model's identity.
    assert (one.shape, other.shape) == ((64, DIM), (256 + 64, DIM))
    assert str(other.identity) == "vit:small@local+pyramid-2-1"
    assert one.identity.digest != other.identity.digest


@pytest.mark.parametrize("scales", [(), (1, 2), (1, 1), (8,), (1, 0.01), (4, 2, 1, 0.5, 0.25)])
def test_invalid_scales_are_rejected(scales: tuple[float, ...]) -> None:
    with pytest.raises(InvalidValue, match="pyramid"):
        FeaturePyramid(VisionTransformer(SHAPE), scales)


def test_scales_are_parsed() -> None:
    assert parse_scales("2,1,0.5") == (2.0, 1.0, 0.5)
    with pytest.raises(InvalidValue, match="pyramid 'x'"):
        parse_scales("x")
