"""Tests for the accuracy and size of factorized, quantized and pruned weights."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from edgecache.encoder.models.vit import Attention, Block, VisionTransformer, VitShape
from edgecache.encoder.runtimes import Array
from edgecache.encoder.shortcuts import structured_pruning, weight_compression
from edgecache.encoder.shortcuts.factors import factorize_linear, factorize_mlps
from edgecache.encoder.shortcuts.reduced import ReducedVit
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from torch import Tensor, nn

from benchmarks.encoders.experimental import head_scores, int4, masks
from benchmarks.encoders.experimental.rms_norm import RmsNorm, convert_to_rms_norm
from benchmarks.encoders.experimental.sensitivity import measure_sensitivity, select_float_blocks
from tests.encoder.small_vit import DIM

PLAIN = VitShape(stem=(), dim=24, depth=2, heads=4, class_tokens=1, registers=1, classes=0)


def random_model(shape: VitShape) -> VisionTransformer:
    torch.manual_seed(0)
    model = VisionTransformer(shape).eval()
    with torch.no_grad():
        for weight in model.parameters():
            weight.add_(0.1 * torch.randn_like(weight))
    return model


def cosine(a: Tensor, b: Tensor) -> float:
    return float(nn.functional.cosine_similarity(a.flatten(1), b.flatten(1)).mean())


@pytest.mark.parametrize(
    "shape",
    [PLAIN, replace(PLAIN, scales_layers=True), replace(PLAIN, activation="swiglu"), VitShape(stem=(4, 6, 8), dim=24)],
)
def test_rms_norm_preserves_features(shape: VitShape) -> None:
    model, pixels = random_model(shape), torch.randn(2, 3, 32, 32)
    simpler = convert_to_rms_norm(model)
    assert not any(isinstance(module, nn.LayerNorm) for module in simpler.modules())
    assert any(isinstance(module, RmsNorm) for module in simpler.modules())
    with torch.inference_mode():
        assert torch.allclose(simpler(pixels), model(pixels), atol=1e-4)


def test_factorization_error_matches_dropped_singular_values() -> None:
    torch.manual_seed(0)
    layer = nn.Linear(20, 30)
    values = torch.linalg.svdvals(layer.weight)
    for rank in (1, 5, 20):
        inner, outer = factorize_linear(layer, rank)
        lost = (outer.weight @ inner.weight - layer.weight).norm()  # type: ignore[operator]
        assert lost.item() == pytest.approx(values[rank:].square().sum().sqrt().item(), abs=1e-5)
    tokens = torch.randn(3, 20)
    assert torch.allclose(factorize_linear(layer, 20)(tokens), layer(tokens), atol=1e-5)


def test_low_rank_mlps_trade_size_for_accuracy(small_model: VisionTransformer, sample_images: Array) -> None:
    pixels = torch.from_numpy(sample_images[:8])
    with torch.inference_mode():
        cosines = [cosine(factorize_mlps(small_model, share)(pixels), small_model(pixels)) for share in (0.3, 0.9)]
    assert cosines[0] < cosines[1]
    count = [sum(w.numel() for w in model.parameters()) for model in (factorize_mlps(small_model, 0.5), small_model)]
    assert count[0] < 0.8 * count[1]


@pytest.mark.parametrize("shape", [(7, 11), (8, 64)])
def test_int4_is_eighth_size_with_half_step_error(shape: tuple[int, int]) -> None:
    torch.manual_seed(0)
    weight = torch.randn(shape)
    weight[0, :5] = 0
    packed, scales = int4.pack_int4(weight)
    restored = int4.unpack_int4(packed, scales, shape)
    flat = nn.functional.pad((restored - weight).flatten(), (0, -weight.numel() % int4.GROUP_SIZE)).view(
        -1, int4.GROUP_SIZE
    )
    assert bool((flat.abs() <= 0.51 * scales[:, None].float()).all())
    assert packed.numel() + 2 * scales.numel() <= -(-weight.numel() // int4.GROUP_SIZE) * (int4.GROUP_SIZE / 2 + 2)


def test_int4_model_is_small_and_accurate(tiny_model: VisionTransformer, sample_images: Array) -> None:
    small = int4.quantize_int4(tiny_model)
    pixels = torch.from_numpy(sample_images[:8])
    with torch.inference_mode():
        assert 0.97 < cosine(small(pixels), tiny_model(pixels)) < 1 - 1e-6
    layer = small.blocks[0].mlp[0]  # type: ignore[index, union-attr]
    size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in (layer.packed, layer.scales))
    assert size_bytes < 0.15 * 4 * 192 * 768


def test_masks_keep_largest_weights() -> None:
    torch.manual_seed(0)
    weight = torch.randn(32, 64)
    mask = weight_compression.magnitude_mask(weight, 0.3)
    assert float(mask.float().mean()) == pytest.approx(0.7, abs=0.001)
    assert weight.abs()[mask].min() > weight.abs()[~mask].max()
    fours = masks.two_of_four_mask(weight).view(32, 16, 4)
    assert (fours.sum(dim=-1) == 2).all()
    blocks = masks.block_mask(weight, 0.5).view(2, 16, 4, 16).float().mean(dim=(1, 3))
    assert sorted(blocks.flatten().tolist()) == [0.0] * 4 + [1.0] * 4
    assert weight_compression.magnitude_mask(weight, 0.0).all()
    zeroed = masks.apply_mask(nn.Sequential(nn.Linear(8, 8)), masks.two_of_four_mask)
    assert weight_compression.measure_sparsity(zeroed) == 0.5


def test_pruning_removes_weights_and_refit_recovers_fidelity(
    two_blocks: VisionTransformer, sample_images: Array
) -> None:
    pixels = torch.from_numpy(sample_images)
    smooth = nn.functional.avg_pool2d(pixels[:8], 3, 1, 1)  # images that were not used for fitting
    with torch.inference_mode():
        expected = two_blocks(smooth)
    cosines = {}
    for is_recovered in (False, True):
        slim = structured_pruning.prune_structured(two_blocks, pixels, heads=2 / 3, channels=0.6, refit=is_recovered)
        with torch.inference_mode():
            cosines[is_recovered] = cosine(slim(smooth), expected)
    block = slim.blocks[0]
    assert isinstance(block, Block)
    assert block.attention.heads == 2
    assert block.attention.out.in_features == 128
    assert block.mlp[0].out_features == 461  # type: ignore[index]
    assert cosines[True] > cosines[False] + 0.005


def test_keeping_all_weights_preserves_output(tiny_model: VisionTransformer, sample_images: Array) -> None:
    pixels = torch.from_numpy(sample_images[:4])
    with torch.inference_mode():
        assert torch.equal(structured_pruning.prune_structured(tiny_model, pixels)(pixels), tiny_model(pixels))


def test_structured_pruning_combines_with_shortcuts(small_model: VisionTransformer, sample_images: Array) -> None:
    pixels = torch.from_numpy(sample_images)
    slim = structured_pruning.prune_structured(small_model, pixels, channels=0.7)
    with torch.inference_mode():
        assert ReducedVit(slim, Shortcuts(merge=4))(pixels).shape == (len(sample_images), 64, DIM)


@pytest.mark.parametrize(
    "importance",
    [
        structured_pruning.score_heads_by_norm,
        head_scores.score_heads_by_gradient,
        head_scores.score_heads_by_entropy,
    ],
)
def test_dead_head_has_lowest_importance(importance: structured_pruning.Importance) -> None:
    torch.manual_seed(0)
    attention, tokens = Attention(24, 4), torch.randn(2, 10, 24)
    with torch.no_grad():
        attention.query_key_value.weight[12:18] = 0  # the third head attends to all tokens alike
        attention.query_key_value.bias[12:18] = 0
        attention.out.weight[:, 12:18] = 0  # and its output has no weight
    ranks = importance(attention, tokens)
    assert ranks.shape == (4,)
    assert int(ranks.argmin()) == 2


def test_the_most_sensitive_block_stays_in_float(tiny_model: VisionTransformer, sample_images: Array) -> None:
    lost = measure_sensitivity(tiny_model, torch.from_numpy(sample_images[:4]))
    assert len(lost) == 4
    assert all(0 < share < 0.05 for share in lost)
    assert select_float_blocks([0.1, 0.5, 0.2], 0.35) == [1]
    assert select_float_blocks([0.1, 0.5, 0.2], 0.0) == [0, 1, 2]
    assert select_float_blocks([0.1, 0.5, 0.2], 1.0) == []
