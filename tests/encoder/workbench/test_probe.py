"""Tests for the linear probe and k-NN classifier."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from edgecache.encoder.workbench.probe import evaluate_knn, evaluate_linear_probe
from torch import Tensor

pytestmark = pytest.mark.soak

Probe = Callable[[Tensor, Tensor, Tensor, Tensor], float]


@pytest.mark.parametrize("probe", [evaluate_linear_probe, evaluate_knn])
def test_separable_classes_are_recognized(probe: Probe) -> None:
    torch.manual_seed(0)
    labels = torch.arange(400) % 4
    features = 5 * torch.eye(8)[labels] + torch.randn(400, 8)
    assert probe(features[:300], labels[:300], features[300:], labels[300:]) > 0.95


@pytest.mark.parametrize("probe", [evaluate_linear_probe, evaluate_knn])
def test_random_labels_are_not_learned(probe: Probe) -> None:
    torch.manual_seed(0)
    labels, features = torch.randint(4, (800,)), torch.randn(800, 8)
    assert 0.1 < probe(features[:400], labels[:400], features[400:], labels[400:]) < 0.4
