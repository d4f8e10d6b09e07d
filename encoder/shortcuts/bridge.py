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
(fitted on 96 images, evaluated on 75 others).
"""
NOTHING = 1e6
WHOLE_RIDGES = (NOTHING, 0.1, 1.0, 10.0, 100.0)
"""Candidate penalties for the context term, as multiples of the token penalty. The first disables the term."""
VARIANCE_MIN = 1e-6
_CHUNK = 8  # Images per float32 partial sum.


class Bridge(nn.Module):
    """A linear correction of tokens (batch, tokens, dim), initialized to the identity."""

    def __init__(self, dim: int, *, knows_whole: bool = True) -> None:
        super().__init__()
        self.own = nn.Linear(dim, dim)
        self.whole = nn.Linear(2 * dim, dim, bias=False) if knows_whole else None
        with torch.no_grad():
            self.own.weight.copy_(torch.eye(dim))
            self.own.bias.zero_()
            if self.whole is not None:
                self.whole.weight.zero_()

    def forward(self, tokens: Tensor) -> Tensor:
        bridged: Tensor = self.own(tokens)
        return bridged if self.whole is None else bridged + self.whole(whole_of(tokens))

    def mean(self, tokens: Tensor) -> Tensor:
        """Return the mean corrected token (batch, 1, dim). By linearity, the individual tokens need not be mapped."""
        bridged: Tensor = self.own(tokens.mean(dim=1, keepdim=True))
        return bridged if self.whole is None else bridged + self.whole(whole_of(tokens))


def whole_of(tokens: Tensor) -> Tensor:
    """Return the concatenated mean and standard deviation (batch, 1, 2 dim) of tokens (batch, tokens, dim)."""
    mean = tokens.mean(dim=1, keepdim=True)
    variance = (tokens - mean).square().mean(dim=1, keepdim=True)
    return torch.cat([mean, (variance + VARIANCE_MIN).sqrt()], dim=-1)


def fit_bridge(made: Tensor, wanted: Tensor) -> Bridge:
    """Fit a linear correction that maps `features` (images, tokens, dim) as closely as possible to `target`."""
    return BridgeFit(made, wanted).bridge()


class BridgeFit:
    """Fits a bridge by cross-validated ridge regression on the residual `target - features` (images, tokens, dim)."""

    def __init__(self, made: Tensor, wanted: Tensor) -> None:
        self._made = made
        count = min(FOLDS, len(made))
        self._folds = [slice(start, None, count) for start in range(count)]
        self._sums = [_Sums.of(made[fold], wanted[fold]) for fold in self._folds]
        self._all = sum(self._sums[1:], self._sums[0])
        self._ridge, self._whole_ridge = RIDGES[0], NOTHING
        if count > 1:
            self._whole_ridge = min(WHOLE_RIDGES, key=lambda times: self._error(self._ridge, times))
            self._ridge = min(RIDGES, key=lambda ridge: self._error(ridge, self._whole_ridge))

    def bridge(self) -> Bridge:
        """Return the bridge fitted on all images."""
        return self._bridge(self._all)

    @torch.inference_mode()
    def held_out(self) -> Tensor:
        """Return each image's tokens corrected by a bridge fitted on the other folds. A lone image is unchanged."""
        if len(self._folds) < 2:
            return self._made
        bridged = torch.empty_like(self._made)
        for fold, own in zip(self._folds, self._sums, strict=True):
            bridged[fold] = self._bridge(self._all - own)(self._made[fold])
        return bridged

    def _bridge(self, sums: _Sums) -> Bridge:
        """Return the bridge that solves `sums` with the selected penalties."""
        return _bridge(sums.solved(self._ridge, self._whole_ridge), knows_whole=self._whole_ridge < NOTHING)

    def _error(self, ridge: float, whole_ridge: float) -> float:
        """Return the squared held-out error for these penalties, summed over all folds."""
        return sum(own.error((self._all - own).solved(ridge, whole_ridge)) for own in self._sums)


@dataclass(frozen=True, slots=True)
class _Sums:
    """Sufficient statistics for least squares. X holds the tokens, their context and ones. D holds the residuals."""

    inputs: Tensor
    """XᵀX, (3 dim + 1, 3 dim + 1)"""
    lacking: Tensor
    """XᵀD, (3 dim + 1, dim)"""
    square: float
    """The sum of squared residuals."""

    @classmethod
    @torch.inference_mode()
    def of(cls, made: Tensor, wanted: Tensor) -> _Sums:
        """Accumulate the statistics for `features` and `target`, both (images, tokens, dim)."""
        dim, count = made.shape[-1], made.shape[1]
        inputs = torch.zeros(3 * dim + 1, 3 * dim + 1, dtype=torch.float64)
        cross = torch.zeros(3 * dim + 1, dim, dtype=torch.float64)
        own, mean = slice(0, dim), slice(dim, 2 * dim)
        square = 0.0
        for chunk, target_chunk in zip(torch.split(made, _CHUNK), torch.split(wanted, _CHUNK), strict=True):
            residual = target_chunk - chunk
            tokens = chunk.flatten(0, 1)
            inputs[own, own] += tokens.T @ tokens
            cross[own] += tokens.T @ residual.flatten(0, 1)
            square += float(residual.double().square().sum())
        context = torch.cat([whole_of(chunk) for chunk in torch.split(made, _CHUNK)])[:, 0].double()
        context = torch.cat([context, torch.ones(len(made), 1, dtype=torch.float64)], dim=1)
        inputs[dim:, dim:] = count * context.T @ context
        inputs[own, dim:] = inputs[mean, dim:]  # An image's tokens sum to `count` times their mean.
        inputs[dim:, own] = inputs[own, dim:].T
        cross[dim:] = count * context.T @ (wanted.mean(dim=1) - made.mean(dim=1)).double()
        return cls(inputs, cross, square)

    def __add__(self, other: _Sums) -> _Sums:
        return _Sums(self.inputs + other.inputs, self.lacking + other.lacking, self.square + other.square)

    def __sub__(self, other: _Sums) -> _Sums:
        return _Sums(self.inputs - other.inputs, self.lacking - other.lacking, self.square - other.square)

    def solved(self, ridge: float, whole_ridge: float) -> Tensor:
        """Return the ridge solution W (3 dim + 1, dim), where X W is the correction added to the tokens."""
        dim = self.lacking.shape[1]
        damping = ridge * self.inputs.diagonal()[:dim].mean() * torch.ones(3 * dim + 1, dtype=torch.float64)
        damping[dim:-1] *= whole_ridge
        weights: Tensor = torch.linalg.solve(self.inputs + damping.diag(), self.lacking)
        return weights

    def error(self, weights: Tensor) -> float:
        """Return the sum of squares of D - X `weights`."""
        return self.square + float((weights * (self.inputs @ weights - 2 * self.lacking)).sum())


def _bridge(weights: Tensor, *, knows_whole: bool) -> Bridge:
    """Create a `Bridge` from regression weights (3 dim + 1, dim), optionally including the context term."""
    dim = weights.shape[1]
    bridge = Bridge(dim, knows_whole=knows_whole)
    with torch.no_grad():
        bridge.own.weight.add_(weights[:dim].T.float())
        bridge.own.bias.add_(weights[-1].float())
        if bridge.whole is not None:
            bridge.whole.weight.add_(weights[dim:-1].T.float())
    return bridge
