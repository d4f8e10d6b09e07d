"""Tests for fitting and cross-validating bridges."""

from __future__ import annotations

import torch
from edgecache.encoder.shortcuts.bridge import Bridge, BridgeFitter, fit_bridge
from torch import Tensor


def tokens(images: int, count: int = 30, dim: int = 8) -> Tensor:
    return torch.randn(images, count, dim, generator=torch.Generator().manual_seed(images))


def mse(features: Tensor, target: Tensor) -> float:
    return float((features - target).square().mean())


def test_corrects_linear_error_and_preserves_exact_features() -> None:
    torch.manual_seed(0)
    target = tokens(20)
    assert torch.equal(Bridge(8)(target), target)
    assert torch.allclose(fit_bridge(target, target)(target), target, atol=1e-5)
    distorted = target @ (torch.eye(8) + 0.3 * torch.randn(8, 8)) + 0.5
    with torch.inference_mode():
        assert mse(fit_bridge(distorted, target)(distorted), target) < 1e-3
    assert mse(distorted, target) > 0.2


def test_uses_image_mean_as_context() -> None:
    features = tokens(80) + tokens(81, 1)[:80]  # The tokens of an image share a component.
    target = features + features.mean(dim=1, keepdim=True) @ torch.randn(
        8, 8, generator=torch.Generator().manual_seed(1)
    )
    with torch.inference_mode():
        assert mse(fit_bridge(features[:60], target[:60])(features[60:]), target[60:]) < 0.01


def test_uses_image_deviation_as_context() -> None:
    features = tokens(200) * (0.5 + torch.rand(200, 1, 8, generator=torch.Generator().manual_seed(2)))
    target = features + 2 * features.std(dim=1, keepdim=True)
    fit = BridgeFitter(features[:160], target[:160])
    with torch.inference_mode():
        assert mse(fit.solve()(features[160:]), target[160:]) < 0.1
    assert mse(features, target) > 1


def test_mean_equals_mean_of_corrected_tokens() -> None:
    features, target = tokens(40), tokens(41)[:40] + tokens(40).std(dim=1, keepdim=True)
    bridge = fit_bridge(features, target)
    with torch.inference_mode():
        assert torch.allclose(bridge.mean(features), bridge(features).mean(dim=1, keepdim=True), atol=1e-5)


def test_context_does_not_overfit_few_images() -> None:
    features = tokens(64, dim=32)
    target = features + tokens(65, 1, 32)[:64]  # Each image has an unpredictable offset.
    with torch.inference_mode():
        assert mse(fit_bridge(features[:16], target[:16])(features[16:]), target[16:]) < 1.15 * mse(
            features[16:], target[16:]
        )


def test_small_error_gets_small_correction() -> None:
    features = tokens(48, 10, 32)
    target = features + 0.1 * tokens(49, 10, 32)[:48]
    with torch.inference_mode():
        assert mse(fit_bridge(features[:16], target[:16])(features[16:]), target[16:]) < 1.02 * mse(
            features[16:], target[16:]
        )


def test_held_out_error_matches_unseen_images() -> None:
    features, target = tokens(200, 4, 16), torch.tanh(2 * tokens(200, 4, 16)) + 0.5 * tokens(201, 4, 16)[:200]
    fit = BridgeFitter(features[:24], target[:24])
    with torch.inference_mode():
        unseen = mse(fit.solve()(features[24:]), target[24:])
        seen = mse(fit.solve()(features[:24]), target[:24])
    assert mse(fit.predict_held_out(), target[:24]) > seen
    assert abs(mse(fit.predict_held_out(), target[:24]) - unseen) < abs(seen - unseen)


def test_held_out_leaves_single_image_unchanged() -> None:
    features, target = tokens(1), tokens(1) + 1
    fit = BridgeFitter(features, target)
    assert torch.equal(fit.predict_held_out(), features)
    with torch.inference_mode():
        assert mse(fit.solve()(features), target) < 0.5
