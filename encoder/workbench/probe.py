"""Evaluates frozen features with a linear probe and a k-nearest-neighbor classifier."""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor

RIDGE = 1e-2  # Multiplied by the number of images. The inputs are standardized.
NEIGHBORS = 20
QUERY_BATCH_SIZE = 1000  # The similarities to 50,000 training images take 200 MB per batch.


def evaluate_linear_probe(train: Tensor, train_labels: Tensor, test: Tensor, test_labels: Tensor) -> float:
    """Fit a linear probe on the training features (images, dim) and return its accuracy on the test features."""
    return _compute_accuracy(fit_linear_probe(train, train_labels)(test).argmax(dim=1), test_labels)


def fit_linear_probe(train: Tensor, train_labels: Tensor) -> Callable[[Tensor], Tensor]:
    """Fit a ridge classifier and return a function from features (images, dim) to class scores."""
    mean, std = train.mean(dim=0), train.std(dim=0) + 1e-6
    inputs = _append_bias_column((train - mean) / std).double()  # (images, dim + 1)
    targets = F.one_hot(train_labels).double()  # (images, classes)
    penalty = RIDGE * len(inputs) * torch.eye(inputs.shape[1], dtype=torch.float64)
    weights = torch.linalg.solve(inputs.T @ inputs + penalty, inputs.T @ targets)  # (dim + 1, classes)
    return lambda test: _append_bias_column((test - mean) / std).double() @ weights


def evaluate_knn(train: Tensor, train_labels: Tensor, test: Tensor, test_labels: Tensor) -> float:
    """Return the test accuracy of a vote among the `NEIGHBORS` nearest training features by cosine similarity."""
    train, test = F.normalize(train), F.normalize(test)
    votes = []
    for queries in torch.split(test, QUERY_BATCH_SIZE):
        nearest = (queries @ train.T).topk(NEIGHBORS).indices  # (queries, NEIGHBOURS)
        votes.append(F.one_hot(train_labels[nearest]).sum(dim=1).argmax(dim=1))
    return _compute_accuracy(torch.cat(votes), test_labels)


def _compute_accuracy(predictions: Tensor, labels: Tensor) -> float:
    return float((predictions == labels).double().mean())


def _append_bias_column(inputs: Tensor) -> Tensor:
    return torch.cat([inputs, torch.ones(len(inputs), 1)], dim=1)
