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


def layer(shape: VitShape, gating: Gating) -> HybridAttention:
    torch.manual_seed(0)
    made = HybridAttention(Attention(shape.dim, shape.heads), shape.grid_side, shape.extra_tokens).eval()
    with torch.no_grad():
        made.kernel.normal_()
        made.router.weight.mul_(30)
    made.gating = gating
    return made


def tokens_of(shape: VitShape, images: int = 6) -> Tensor:
    return torch.randn(images, shape.extra_tokens + shape.grid_side**2, shape.dim)


@pytest.mark.parametrize("shape", SHAPES)
def test_new_layer_matches_original_attention(shape: VitShape) -> None:
    attention, tokens = Attention(shape.dim, shape.heads), tokens_of(shape)
    made = HybridAttention(attention, shape.grid_side, shape.extra_tokens)
    assert torch.equal(made(tokens), attention(tokens))
    assert (made.activation_rate, made.saved_flops) == (1.0, 0)


@pytest.mark.parametrize("shape", SHAPES)
def test_kernel_convolves_neighboring_values(shape: VitShape) -> None:
    made, tokens = layer(shape, Gating.CONVOLUTION), tokens_of(shape, 1)
    with torch.no_grad():
        made.mean_scale.zero_()  # the mean is the one thing that all share
        made.extra_scale.zero_()
        before = made(tokens)
        tokens[0, shape.extra_tokens + 8 * 3 + 4] += 1  # row 3, column 4 of the 8 × 8 grid
        changed = (made(tokens) != before).any(dim=2)[0, shape.extra_tokens :]
    rows = changed.view(8, 8).nonzero()
    assert rows.amin(dim=0).tolist() == [2, 3]
    assert rows.amax(dim=0).tolist() == [4, 5]


@pytest.mark.parametrize("shape", SHAPES)
def test_hard_gating_is_independent_of_batch(shape: VitShape) -> None:
    made, tokens = layer(shape, Gating.HARD), tokens_of(shape)
    with torch.no_grad():
        attends = made.gate(tokens) > 0.5
        assert 0 < int(attends.sum()) < len(tokens)
        together = made(tokens)
        for image, needs in enumerate(attends):
            alone = tokens[image : image + 1]
            expected = Attention.compute(made, alone).tokens if needs else made.convolve(alone)
            assert torch.allclose(together[image : image + 1], expected, atol=1e-5)
    assert made.activation_rate == float(attends.float().mean())
    attention, convolution, router = made.count_flops()
    assert made.saved_flops == int((~attends).sum()) * (attention - convolution) - len(tokens) * router


def test_soft_gates_mix_and_save_nothing() -> None:
    made, tokens = layer(SHAPES[0], Gating.SOFT), tokens_of(SHAPES[0])
    with torch.no_grad():
        share = made.gate(tokens)[:, None, None]
        expected = share * Attention.compute(made, tokens).tokens + (1 - share) * made.convolve(tokens)
        assert torch.allclose(made(tokens), expected, atol=1e-6)
    assert made.saved_flops < 0


def test_a_hard_gate_in_training_has_the_soft_gates_gradient() -> None:
    made, tokens = layer(SHAPES[0], Gating.HARD).train(), tokens_of(SHAPES[0])
    out = made(tokens)
    made.eval()
    with torch.no_grad():
        assert torch.allclose(out, made(tokens), atol=1e-5)
    torch.autograd.backward(out.square().mean())
    assert made.router.weight.grad is not None
    assert float(made.router.weight.grad.abs().sum()) > 0


def test_fitting_reduces_error_and_router_pruning_meets_target(tiny_model: VisionTransformer, pictures: Array) -> None:
    pixels = torch.from_numpy(pictures)[:24]
    with torch.no_grad():
        wanted = tiny_model(pixels)
        routed = convert_to_hybrid(tiny_model, pixels, error_max=1e9)  # never attention
        blind = convert_to_hybrid(tiny_model, pixels, error_max=1e9)
        for one in iter_hybrid_layers(blind):
            one.kernel.zero_()

        def cosine(model: VisionTransformer) -> float:
            return float(torch.nn.functional.cosine_similarity(model(pixels).flatten(1), wanted.flatten(1)).mean())

        assert cosine(blind) < cosine(routed) < 0.999
        assert all(one.activation_rate == 0 for one in iter_hybrid_layers(routed))
        assert prune_routers(routed, pixels, wanted, 0.999) >= 0.999
    gates = [one.gating for one in iter_hybrid_layers(routed)]
    assert gates[0] is Gating.ATTENTION  # the first gave way first
    assert Gating.HARD not in gates  # and a layer that never attends has no router


def test_an_image_that_the_kernel_cannot_approximate_gets_attention(
    tiny_model: VisionTransformer, pictures: Array
) -> None:
    pixels = torch.from_numpy(pictures)[:24]
    always = convert_to_hybrid(tiny_model, pixels, error_max=1e-9)
    with torch.no_grad():
        assert torch.allclose(always(pixels), tiny_model(pixels), atol=1e-5)
    assert all(one.activation_rate == 1 for one in iter_hybrid_layers(always))


@pytest.mark.parametrize(
    ("rate", "choice"), [(0.0, "convolution"), (0.04, "convolution"), (0.5, "hard"), (0.96, "attention")]
)
def test_nearly_constant_router_is_removed(rate: float, choice: str) -> None:
    assert simplify_gating(rate, Gating.HARD) == choice
