"""Tests that compare attention variants with exact attention."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from edgecache.encoder.models.vit import VisionTransformer, VitShape
from edgecache.encoder.shortcuts import approximate
from edgecache.encoder.shortcuts.approximate import KERNELS
from edgecache.encoder.shortcuts.attention_variants import make_attention
from edgecache.encoder.shortcuts.reduced import ReducedVit
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from edgecache.encoder.shortcuts.window import window_attention
from edgecache.protocol.errors import InvalidValue
from torch import Tensor

SHAPE = VitShape(stem=(), dim=24, depth=2, heads=6, class_tokens=1, classes=0)


def tensors(tokens: int = 65, dim: int = 16, seed: int = 0) -> tuple[Tensor, Tensor, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    query, key, value = torch.randn(3, 2, 6, tokens, dim, generator=generator)
    return query, key, value


def exact(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None = None) -> Tensor:
    scores = query @ key.transpose(-1, -2) * query.shape[-1] ** -0.5
    if mask is not None:
        scores = scores.masked_fill(~mask, -torch.inf)
    seen: Tensor = scores.softmax(dim=-1) @ value
    return seen


def error(actual: Tensor, expected: Tensor) -> float:
    return float((actual - expected).norm() / expected.norm())


@pytest.mark.parametrize("extra", [0, 1, 3])
@pytest.mark.parametrize("shift", [0, 2])
def test_window_attention_equals_masked_attention(extra: int, shift: int) -> None:
    rows, side = 8, 4
    q, k, v = tensors(extra + rows * rows)
    mask = torch.zeros(extra + rows * rows, extra + rows * rows, dtype=torch.bool)
    mask[:, :extra] = mask[:extra] = True
    place = torch.arange(rows)
    shifted = (place - shift) // side  # Positions before the first window form window -1.
    same = shifted[:, None] == shifted[None]
    near = same[:, None, :, None] & same[None, :, None, :]  # (row, column, row, column)
    mask[extra:, extra:] = near.reshape(rows * rows, rows * rows)
    assert torch.allclose(window_attention(q, k, v, side, shift, extra), exact(q, k, v, mask), atol=1e-5)


@pytest.mark.parametrize("name", KERNELS)
def test_linear_attention_matches_explicit_kernel(name: str) -> None:
    q, k, v = tensors()
    phi = KERNELS[name]
    weights = phi(q) @ phi(k).transpose(-1, -2)  # The quadratic form, which the variant avoids.
    expected = weights / (weights.sum(dim=-1, keepdim=True) + 1e-6) @ v
    assert torch.allclose(approximate.linear_attention(q, k, v, phi), expected, atol=1e-4)


@pytest.mark.slow
def test_performer_converges_with_more_features() -> None:
    q, k, v = tensors()
    q, k = q / 2, k / 2
    errors = [
        sum(
            error(
                approximate.performer_attention(q, k, v, approximate.sample_orthogonal_features(16, count, seed)),
                exact(q, k, v),
            )
            for seed in range(4)
        )
        / 4
        for count in (16, 256, 4096)
    ]
    assert errors[0] > 2 * errors[1] > 4 * errors[2]
    assert errors[2] < 0.06


def test_features_are_orthogonal_within_a_block() -> None:
    directions = F.normalize(approximate.sample_orthogonal_features(16, 40))
    for start, end in ((0, 16), (16, 32), (32, 40)):
        block = directions[start:end]
        assert torch.allclose(block @ block.T, torch.eye(end - start), atol=1e-5)


def test_performer_is_stable_for_large_norms() -> None:
    q, k, v = tensors()
    assert torch.isfinite(
        approximate.performer_attention(30 * q, 30 * k, v, approximate.sample_orthogonal_features(16, 64))
    ).all()


def test_linformer_without_a_reduction_is_exact_and_with_one_averages() -> None:
    q, k, v = tensors(64)
    assert torch.allclose(
        approximate.linformer_attention(q, k, v, approximate.make_pooling_matrix(64, 64)), exact(q, k, v), atol=1e-5
    )
    k, v = (tensor[:, :, ::4].repeat_interleave(4, dim=2) for tensor in (k, v))  # Equal neighbors lose nothing.
    assert torch.allclose(
        approximate.linformer_attention(q, k, v, approximate.make_pooling_matrix(64, 16)), exact(q, k, v), atol=1e-5
    )


def test_grouped_heads_are_exact_where_heads_are_equal() -> None:
    q, k, v = tensors()
    assert torch.allclose(approximate.grouped_query_attention(q, k, v, 6), exact(q, k, v), atol=1e-5)
    k, v = (tensor[:, ::3].repeat_interleave(3, dim=1) for tensor in (k, v))
    assert torch.allclose(approximate.grouped_query_attention(q, k, v, 2), exact(q, k, v), atol=1e-5)


def test_int8_attention_has_only_rounding_error() -> None:
    q, k, v = tensors()
    assert 0 < error(approximate.int8_attention(q, k, v), exact(q, k, v)) < 0.02


@pytest.mark.parametrize(
    "name",
    [
        *("window:4", "shifted:4", "linear:elu", "linear:relu", "linear:relu2"),
        *("performer:32", "linformer:16", "grouped:2", "int8"),
    ],
)
def test_every_kind_of_attention_runs_in_a_copy_of_the_model(name: str) -> None:
    torch.manual_seed(0)
    model, pixels = VisionTransformer(SHAPE).eval(), torch.randn(2, 3, 32, 32)
    with torch.inference_mode():
        before = model(pixels)
        actual = ReducedVit(model, Shortcuts(attention=name))(pixels)
        assert torch.equal(model(pixels), before)
    assert actual.shape == before.shape
    assert torch.isfinite(actual).all()
    assert not torch.equal(actual, before)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("window", "expected window:SIDE"),
        ("window:3", "incompatible with a grid of 8 × 8"),
        ("linear:tanh", "expected window:SIDE"),
        ("linformer:99", "incompatible with"),
        ("grouped:4", "6 heads"),
        ("performer:99999", "expected"),
        ("magic:1", "incompatible with"),
    ],
)
def test_incompatible_attention_variant_is_rejected(name: str, message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        make_attention(name, SHAPE, 0)


def test_merged_tokens_need_exact_attention() -> None:
    with pytest.raises(InvalidValue, match="choose one"):
        ReducedVit(VisionTransformer(SHAPE), Shortcuts(attention="int8", merge=2))
