"""Tests for routing between attention and convolution."""

from __future__ import annotations

import pytest
import torch
from edgecache.encoder.models.vit import Attention, VisionTransformer, VitShape
from edgecache.encoder.runtimes import Array
from edgecache.encoder.shortcuts.hybrid import (
    Gating,
    HybridAttention,
    convert_to_hybrid,
    iter_hybrid_layers,
    prune_routers,
    simplify_gating,
)
from torch import Tensor

SHAPES = [
    VitShape(stem=(), dim=24, depth=3, heads=3, classes=0),
    VitShape(stem=(), dim=24, depth=3, heads=3, classes=0, class_tokens=1, registers=2),
]


def make_layer(shape: VitShape, gating: Gating) -> HybridAttention:
    torch.manual_seed(0)
    layer = HybridAttention(Attention(shape.dim, shape.heads), shape.grid_side, shape.extra_tokens).eval()
    with torch.no_grad():
        layer.kernel.normal_()
        layer.router.weight.mul_(30)
    layer.gating = gating
    return layer


def tokens_of(shape: VitShape, images: int = 6) -> Tensor:
    return torch.randn(images, shape.extra_tokens + shape.grid_side**2, shape.dim)


@pytest.mark.parametrize("shape", SHAPES)
def test_new_layer_matches_original_attention(shape: VitShape) -> None:
    attention, tokens = Attention(shape.dim, shape.heads), tokens_of(shape)
    layer = HybridAttention(attention, shape.grid_side, shape.extra_tokens)
    assert torch.equal(layer(tokens), attention(tokens))
    assert (layer.activation_rate, layer.saved_flops) == (1.0, 0)


@pytest.mark.parametrize("shape", SHAPES)
def test_kernel_convolves_neighboring_values(shape: VitShape) -> None:
    layer, tokens = make_layer(shape, Gating.CONVOLUTION), tokens_of(shape, 1)
    with torch.no_grad():
        layer.mean_scale.zero_()  # The mean would affect every token.
        layer.extra_scale.zero_()
        before = layer(tokens)
        tokens[0, shape.extra_tokens + 8 * 3 + 4] += 1  # row 3, column 4 of the 8 × 8 grid
        changed = (layer(tokens) != before).any(dim=2)[0, shape.extra_tokens :]
    rows = changed.view(8, 8).nonzero()
    assert rows.amin(dim=0).tolist() == [2, 3]
    assert rows.amax(dim=0).tolist() == [4, 5]


@pytest.mark.parametrize("shape", SHAPES)
def test_hard_gating_is_independent_of_batch(shape: VitShape) -> None:
    layer, tokens = make_layer(shape, Gating.HARD), tokens_of(shape)
    with torch.no_grad():
        attends = layer.gate(tokens) > 0.5
        assert 0 < int(attends.sum()) < len(tokens)
        batched = layer(tokens)
        for image, uses_attention in enumerate(attends):
            alone = tokens[image : image + 1]
            expected = Attention.compute(layer, alone).tokens if uses_attention else layer.convolve(alone)
            assert torch.allclose(batched[image : image + 1], expected, atol=1e-5)
    assert layer.activation_rate == float(attends.float().mean())
    attention, convolution, router = layer.count_flops()
    assert layer.saved_flops == int((~attends).sum()) * (attention - convolution) - len(tokens) * router


def test_soft_gates_mix_and_save_nothing() -> None:
    layer, tokens = make_layer(SHAPES[0], Gating.SOFT), tokens_of(SHAPES[0])
    with torch.no_grad():
        share = layer.gate(tokens)[:, None, None]
        expected = share * Attention.compute(layer, tokens).tokens + (1 - share) * layer.convolve(tokens)
        assert torch.allclose(layer(tokens), expected, atol=1e-6)
    assert layer.saved_flops < 0


def test_a_hard_gate_in_training_has_the_soft_gates_gradient() -> None:
    layer, tokens = make_layer(SHAPES[0], Gating.HARD).train(), tokens_of(SHAPES[0])
    out = layer(tokens)
    layer.eval()
    with torch.no_grad():
        assert torch.allclose(out, layer(tokens), atol=1e-5)
    torch.autograd.backward(out.square().mean())
    assert layer.router.weight.grad is not None
    assert float(layer.router.weight.grad.abs().sum()) > 0


def test_fitting_reduces_error_and_router_pruning_meets_target(
    small_model: VisionTransformer, sample_images: Array
) -> None:
    pixels = torch.from_numpy(sample_images)[:24]
    with torch.no_grad():
        expected = small_model(pixels)
        routed = convert_to_hybrid(small_model, pixels, error_max=1e9)  # No layer uses attention.
        zero_kernel = convert_to_hybrid(small_model, pixels, error_max=1e9)
        for layer in iter_hybrid_layers(zero_kernel):
            layer.kernel.zero_()

        def cosine(model: VisionTransformer) -> float:
            return float(torch.nn.functional.cosine_similarity(model(pixels).flatten(1), expected.flatten(1)).mean())

        assert cosine(zero_kernel) < cosine(routed) < 0.999
        assert all(layer.activation_rate == 0 for layer in iter_hybrid_layers(routed))
        assert prune_routers(routed, pixels, expected, 0.999) >= 0.999
    gates = [layer.gating for layer in iter_hybrid_layers(routed)]
    assert gates[0] is Gating.ATTENTION  # The first layer falls back to attention first.
    assert Gating.HARD not in gates  # A layer that never uses attention has no router.


def test_an_image_that_the_kernel_cannot_approximate_gets_attention(
    small_model: VisionTransformer, sample_images: Array
) -> None:
    pixels = torch.from_numpy(sample_images)[:24]
    always = convert_to_hybrid(small_model, pixels, error_max=1e-9)
    with torch.no_grad():
        assert torch.allclose(always(pixels), small_model(pixels), atol=1e-5)
    assert all(layer.activation_rate == 1 for layer in iter_hybrid_layers(always))


@pytest.mark.parametrize(
    ("rate", "choice"), [(0.0, "convolution"), (0.04, "convolution"), (0.5, "hard"), (0.96, "attention")]
)
def test_nearly_constant_router_is_removed(rate: float, choice: str) -> None:
    assert simplify_gating(rate, Gating.HARD) == choice
