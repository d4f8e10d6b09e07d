"""Bridges: linear corrections that map a reduced model's tokens toward the baseline model's tokens.

Fitting a bridge is single-layer distillation in closed form, which takes seconds on a few hundred images rather than
hours. Intermediate tokens lack global context, so the bridge also receives the per-channel mean and standard deviation
of the image's tokens. An image provides hundreds of token samples but only one context sample, so cross-validation
selects the regularization of the two terms separately. It needs no second pass over the images, because the error of a
ridge regression follows from its sufficient statistics.

A bridge looks too accurate on its own training images, especially if there are few. Decisions such as early-exit
thresholds must therefore use the out-of-fold predictions of `BridgeFitter.predict_held_out`.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn

FOLDS = 4
RIDGES = (1e-3, 1e-2, 0.1, 1.0, 10.0)
"""Candidate ridge penalties, as multiples of the mean squared token value.

Large penalties suit nearly lossless shortcuts such as merging, where a strong correction does harm. With 15 tokens
merged per block, a ViT-S/14 has a cosine similarity of 0.9915 without a bridge, 0.9896 with 1e-3 and 0.9917 with 10
(fitted on 96 CIFAR-10 images, evaluated on 75 others).
"""
DISABLING_RIDGE = 1e6
CONTEXT_RIDGES = (DISABLING_RIDGE, 0.1, 1.0, 10.0, 100.0)
"""Candidate penalties for the context term, as multiples of the token penalty. The first disables the term."""
VARIANCE_MIN = 1e-6
_CHUNK = 8  # Images per float32 partial sum.


class Bridge(nn.Module):
    """A linear correction of tokens (batch, tokens, dim), initialized to the identity."""

    def __init__(self, dim: int, *, use_context: bool = True) -> None:
        super().__init__()
        self.own = nn.Linear(dim, dim)
        self.whole = nn.Linear(2 * dim, dim, bias=False) if use_context else None
        with torch.no_grad():
            self.own.weight.copy_(torch.eye(dim))
            self.own.bias.zero_()
            if self.whole is not None:
                self.whole.weight.zero_()

    def forward(self, tokens: Tensor) -> Tensor:
        bridged: Tensor = self.own(tokens)
        return bridged if self.whole is None else bridged + self.whole(pool_context(tokens))

    def mean(self, tokens: Tensor) -> Tensor:
        """Return the mean corrected token (batch, 1, dim). By linearity, the individual tokens need not be mapped."""
        bridged: Tensor = self.own(tokens.mean(dim=1, keepdim=True))
        return bridged if self.whole is None else bridged + self.whole(pool_context(tokens))


def pool_context(tokens: Tensor) -> Tensor:
    """Return the concatenated mean and standard deviation (batch, 1, 2 dim) of tokens (batch, tokens, dim)."""
    mean = tokens.mean(dim=1, keepdim=True)
    variance = (tokens - mean).square().mean(dim=1, keepdim=True)
    return torch.cat([mean, (variance + VARIANCE_MIN).sqrt()], dim=-1)


def fit_bridge(features: Tensor, target: Tensor) -> Bridge:
    """Fit a linear correction that maps `features` (images, tokens, dim) as closely as possible to `target`."""
    return BridgeFitter(features, target).solve()


class BridgeFitter:
    """Fits a bridge by cross-validated ridge regression on the residual `target - features` (images, tokens, dim)."""

    def __init__(self, features: Tensor, target: Tensor) -> None:
        self._features = features
        count = min(FOLDS, len(features))
        self._folds = [slice(start, None, count) for start in range(count)]
        self._sums = [_NormalEquations.accumulate(features[fold], target[fold]) for fold in self._folds]
        self._total = sum(self._sums[1:], self._sums[0])
        self._ridge, self._context_ridge = RIDGES[0], DISABLING_RIDGE
        if count > 1:
            self._context_ridge = min(CONTEXT_RIDGES, key=lambda times: self._cross_validate(self._ridge, times))
            self._ridge = min(RIDGES, key=lambda ridge: self._cross_validate(ridge, self._context_ridge))

    def solve(self) -> Bridge:
        """Return the bridge fitted on all images."""
        return self._solve_for(self._total)

    @torch.inference_mode()
    def predict_held_out(self) -> Tensor:
        """Return each image's tokens corrected by a bridge fitted on the other folds. A lone image is unchanged."""
        if len(self._folds) < 2:
            return self._features
        bridged = torch.empty_like(self._features)
        for fold, own in zip(self._folds, self._sums, strict=True):
            bridged[fold] = self._solve_for(self._total - own)(self._features[fold])
        return bridged

    def _solve_for(self, sums: _NormalEquations) -> Bridge:
        """Return the bridge that solves `sums` with the selected penalties."""
        return _make_bridge(
            sums.solve(self._ridge, self._context_ridge), use_context=self._context_ridge < DISABLING_RIDGE
        )

    def _cross_validate(self, ridge: float, context_ridge: float) -> float:
        """Return the squared held-out error for these penalties, summed over all folds."""
        return sum(own.compute_error((self._total - own).solve(ridge, context_ridge)) for own in self._sums)


@dataclass(frozen=True, slots=True)
class _NormalEquations:
    """Sufficient statistics for least squares. X holds the tokens, their context and ones. D holds the residuals."""

    gram: Tensor
    """XᵀX, (3 dim + 1, 3 dim + 1)"""
    cross: Tensor
    """XᵀD, (3 dim + 1, dim)"""
    square: float
    """The sum of squared residuals."""

    @classmethod
    @torch.inference_mode()
    def accumulate(cls, features: Tensor, target: Tensor) -> _NormalEquations:
        """Accumulate the statistics for `features` and `target`, both (images, tokens, dim)."""
        dim, count = features.shape[-1], features.shape[1]
        inputs = torch.zeros(3 * dim + 1, 3 * dim + 1, dtype=torch.float64)
        cross = torch.zeros(3 * dim + 1, dim, dtype=torch.float64)
        own, mean = slice(0, dim), slice(dim, 2 * dim)
        square = 0.0
        for chunk, target_chunk in zip(torch.split(features, _CHUNK), torch.split(target, _CHUNK), strict=True):
            residual = target_chunk - chunk
            tokens = chunk.flatten(0, 1)
            inputs[own, own] += tokens.T @ tokens
            cross[own] += tokens.T @ residual.flatten(0, 1)
            square += float(residual.double().square().sum())
        context = torch.cat([pool_context(chunk) for chunk in torch.split(features, _CHUNK)])[:, 0].double()
        context = torch.cat([context, torch.ones(len(features), 1, dtype=torch.float64)], dim=1)
        inputs[dim:, dim:] = count * context.T @ context
        inputs[own, dim:] = inputs[mean, dim:]  # An image's tokens sum to `count` times their mean.
        inputs[dim:, own] = inputs[own, dim:].T
        cross[dim:] = count * context.T @ (target.mean(dim=1) - features.mean(dim=1)).double()
        return cls(inputs, cross, square)

    def __add__(self, other: _NormalEquations) -> _NormalEquations:
        return _NormalEquations(self.gram + other.gram, self.cross + other.cross, self.square + other.square)

    def __sub__(self, other: _NormalEquations) -> _NormalEquations:
        return _NormalEquations(self.gram - other.gram, self.cross - other.cross, self.square - other.square)

    def solve(self, ridge: float, context_ridge: float) -> Tensor:
        """Return the ridge solution W (3 dim + 1, dim), where X W is the correction added to the tokens."""
        dim = self.cross.shape[1]
        damping = ridge * self.gram.diagonal()[:dim].mean() * torch.ones(3 * dim + 1, dtype=torch.float64)
        damping[dim:-1] *= context_ridge
        weights: Tensor = torch.linalg.solve(self.gram + damping.diag(), self.cross)
        return weights

    def compute_error(self, weights: Tensor) -> float:
        """Return the sum of squares of D - X `weights`."""
        return self.square + float((weights * (self.gram @ weights - 2 * self.cross)).sum())


def _make_bridge(weights: Tensor, *, use_context: bool) -> Bridge:
    """Create a `Bridge` from regression weights (3 dim + 1, dim), optionally including the context term."""
    dim = weights.shape[1]
    bridge = Bridge(dim, use_context=use_context)
    with torch.no_grad():
        bridge.own.weight.add_(weights[:dim].T.float())
        bridge.own.bias.add_(weights[-1].float())
        if bridge.whole is not None:
            bridge.whole.weight.add_(weights[dim:-1].T.float())
    return bridge
