"""Input downscaling and token upsampling, expressed as matrix products so that every runtime supports them."""

from __future__ import annotations

import torch
from torch import Tensor, nn


def make_resampling_matrix(in_size: int, out_size: int) -> Tensor:
    """Return a matrix (out_size, in_size) that resamples one axis linearly, with antialiasing when downscaling.

    A matrix can be embedded in an exported graph and gives the same results in every runtime.
    """
    scale = in_size / out_size
    support = max(scale, 1.0)
    centers = (torch.arange(out_size, dtype=torch.float64) + 0.5) * scale - 0.5
    distance = (torch.arange(in_size, dtype=torch.float64)[None] - centers[:, None]).abs() / support
    weights = (1 - distance).clamp(min=0)
    return (weights / weights.sum(dim=1, keepdim=True)).float()


class ImageDownsampler(nn.Module):
    """Downscales pixels from (batch, 3, side, side) to (batch, 3, smaller, smaller)."""

    matrix: Tensor

    def __init__(self, side: int, smaller: int) -> None:
        super().__init__()
        self.register_buffer("matrix", make_resampling_matrix(side, smaller), persistent=False)

    def forward(self, pixels: Tensor) -> Tensor:
        return self.matrix @ pixels @ self.matrix.T


class TokenUpsampler(nn.Module):
    """Upsamples a token grid from (batch, in_size², dim) to (batch, out_size², dim)."""

    matrix: Tensor

    def __init__(self, in_size: int, out_size: int) -> None:
        super().__init__()
        axis = make_resampling_matrix(in_size, out_size)
        self.register_buffer("matrix", torch.kron(axis, axis), persistent=False)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.matrix @ tokens
