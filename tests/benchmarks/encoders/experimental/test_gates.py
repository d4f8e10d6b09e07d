"""Tests for dynamic block skipping."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from edgecache.encoder.models.vit import VisionTransformer
from edgecache.encoder.runtimes import Array
from edgecache.encoder.shortcuts.reduced import ReducedVit
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from torch import nn

from benchmarks.encoders.experimental.gates import GatedVit, find_redundant_blocks, train_gates


def gates_of(gated: GatedVit) -> list[nn.Linear]:
    return [gate for gate in gated.gates if isinstance(gate, nn.Linear)]


def test_untrained_gates_preserve_output(tiny_model: VisionTransformer, sample_images: Array) -> None:
    gated, pixels = GatedVit(tiny_model).eval(), torch.from_numpy(sample_images[:3])
    with torch.inference_mode():
        assert torch.equal(gated(pixels), tiny_model(pixels))
        assert torch.allclose(gated.forward_with_gates(pixels)[0], tiny_model(pixels), atol=1e-5)
    assert gated.activation_rate == 1.0


def test_closed_gate_skips_block(tiny_model: VisionTransformer, sample_images: Array) -> None:
    gated, pixels = GatedVit(tiny_model).eval(), torch.from_numpy(sample_images[:3])
    nn.init.constant_(gates_of(gated)[1].bias, -9.0)  # before block 2
    with torch.inference_mode():
        expected = ReducedVit(tiny_model, Shortcuts(skip=(2,)))(pixels)
        assert torch.allclose(gated(pixels), expected, atol=1e-6)
        assert torch.allclose(gated.forward_with_gates(pixels)[0], expected, atol=1e-5)
    assert gated.activation_rate == 0.75
    assert gated.run_counts[2] == 0


def test_gates_are_evaluated_per_image(tiny_model: VisionTransformer, sample_images: Array) -> None:
    gated, pixels = GatedVit(tiny_model).eval(), torch.from_numpy(sample_images[:8])
    torch.manual_seed(0)
    for gate in gates_of(gated):
        nn.init.normal_(gate.weight, std=30.0)
        nn.init.zeros_(gate.bias)
    with torch.inference_mode():
        together = gated(pixels)
        assert 0 < sum(gated.run_counts[1:]) < 3 * len(pixels)
        alone = torch.cat([gated(pixels[index : index + 1]) for index in range(len(pixels))])
    assert torch.allclose(together, alone, atol=1e-4)


def test_penalty_closes_gates_without_changing_model_weights(
    small_model: VisionTransformer, sample_images: Array
) -> None:
    pixels = torch.from_numpy(sample_images[::4])
    with torch.no_grad():
        expected = small_model(pixels)
    before = {name: weight.clone() for name, weight in small_model.state_dict().items()}
    rates, cosines = [], []
    for price in (0.0, 10.0):
        gated = GatedVit(small_model)
        losses = train_gates(
            gated, pixels, expected, penalty=price, steps=20, generator=torch.Generator().manual_seed(0)
        )
        with torch.no_grad():
            actual = gated(pixels)
        rates.append(gated.activation_rate)
        cosines.append(float(F.cosine_similarity(actual.flatten(1), expected.flatten(1)).mean()))
        if price:
            assert losses[-1] < losses[0]
        else:
            assert max(losses) < 1e-6  # Open gates reproduce the target, so the loss is only rounding error.
    assert rates == [1.0, 0.25]  # Gates stay open without a penalty, and close with a large one.
    assert cosines[0] > 0.999 > cosines[1]
    assert all(torch.equal(weight, before[name]) for name, weight in small_model.state_dict().items())


def test_redundant_blocks_exclude_first_block() -> None:
    assert find_redundant_blocks([0.99, 0.97, 0.985, 0.98]) == (2,)
