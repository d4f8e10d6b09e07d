"""Tests for token merging, pruning and resampling."""

from __future__ import annotations

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from edgecache.encoder.shortcuts import merging, pruning
from edgecache.encoder.shortcuts.detail import measure_detail_bits
from edgecache.encoder.shortcuts.resolution import ImageDownsampler, TokenUpsampler


@pytest.mark.parametrize("count", [8, 9])
@pytest.mark.parametrize("protected", [0, 1, 3])
@pytest.mark.parametrize("merge_count", [0, 1, 3, 100])
def test_a_merged_token_is_the_mean_of_its_parts(count: int, protected: int, merge_count: int) -> None:
    torch.manual_seed(count + protected)
    tokens, key = torch.randn(2, count, 5), torch.randn(2, 3, count, 4)
    sizes = torch.randint(1, 4, (2, count)).float()
    matching = merging.match(key, merge_count, protected)
    merged, merged_sizes = merging.merge(tokens, sizes, matching)
    indexes = merging.remap_indexes(matching, count)
    assert merged.shape[1] == count - matching.sources.shape[1]
    for image in range(2):
        for index in range(merged.shape[1]):
            members = indexes[image] == index
            weights = sizes[image][members]
            mean = (tokens[image][members] * weights[:, None]).sum(0) / weights.sum()
            assert torch.allclose(merged[image, index], mean, atol=1e-5)
            assert merged_sizes[image, index] == weights.sum()
        group_sizes = [int((indexes[image] == indexes[image, token]).sum()) for token in range(protected)]
        assert group_sizes == [1] * protected


def test_the_most_similar_tokens_are_merged() -> None:
    key = torch.eye(6)[None, None]  # (1, 1, 6, 6): all orthogonal
    key[0, 0, 4] = key[0, 0, 1] + 0.1 * key[0, 0, 4]
    matching = merging.match(key, 1)
    assert (matching.sources.tolist(), matching.destinations.tolist()) == (
        [[2]],
        [[0]],
    )  # 4 is the third of A, 1 the first of B


def test_pruning_keeps_important_and_protected_tokens_and_tracks_indexes() -> None:
    importance = torch.tensor([[0.0, 5.0, 1.0, 4.0, 3.0]])
    selection = pruning.select_tokens(importance, 3, protected=1)
    assert selection.active.tolist() == [[0, 1, 3]]
    assert selection.pruned.tolist() == [[2, 4]]
    assert pruning.remap_indexes(selection, 10).tolist() == [[0, 1, 10, 2, 11]]


def test_importance_is_the_class_tokens_attention() -> None:
    query, key = torch.zeros(1, 1, 4, 2), torch.zeros(1, 1, 4, 2)
    query[0, 0, 0], key[0, 0, 2] = torch.tensor([3.0, 0.0]), torch.tensor([3.0, 0.0])
    assert int(pruning.score_by_attention(query, key, 1).argmax()) == 2
    assert torch.allclose(pruning.score_by_attention(query, key, 0).sum(), torch.tensor(1.0))
    assert pruning.score_by_norm(torch.tensor([[[3.0, 4.0]]])).tolist() == [[5.0]]


def test_a_schedule_steps_down_over_the_depth() -> None:
    assert [pruning.get_keep_fraction((1, 0.75, 0.5, 0.25), block, 8) for block in range(8)] == [
        *(1, 1, 0.75, 0.75),
        *(0.5, 0.5, 0.25, 0.25),
    ]
    assert pruning.get_keep_fraction((0.5,), 11, 12) == 0.5


@pytest.mark.parametrize("smaller", [16, 24, 28])
def test_downsampling_matches_antialiased_resize(smaller: int) -> None:
    pixels = torch.randn(2, 3, 32, 32)
    expected = F.interpolate(pixels, (smaller, smaller), mode="bilinear", antialias=True)
    assert torch.allclose(ImageDownsampler(32, smaller)(pixels), expected, atol=1e-5)


def test_upsampled_grid_is_row_major() -> None:
    grid = torch.randn(1, 7, 4, 4)
    expected = F.interpolate(grid, (8, 8), mode="bilinear", align_corners=False)
    upsampled = TokenUpsampler(4, 8)(grid.flatten(2).transpose(1, 2))
    assert torch.allclose(upsampled.transpose(1, 2).reshape(1, 7, 8, 8), expected, atol=1e-5)


def test_detail_is_zero_for_flat_image_and_high_for_noise() -> None:
    rng = np.random.default_rng(0)
    flat, noise = np.ones((3, 32, 32), np.float32), rng.normal(size=(3, 32, 32)).astype(np.float32)
    slope = np.linspace(-2, 2, 32, dtype=np.float32)[None, :, None].repeat(3, 0).repeat(32, 2)
    assert measure_detail_bits(flat) == 0
    assert measure_detail_bits(slope) < 1.2 < measure_detail_bits(noise)
