"""Evaluates frozen features with a linear probe and a k-nearest-neighbor classifier."""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor

RIDGE = 1e-2  # Multiplied by the number of images. The inputs are standardized.
NEIGHBOURS = 20
QUERIES_AT_ONCE = 1000  # The similarities to 50,000 training images take 200 MB per batch.


def ridge_accuracy(known: Tensor, known_labels: Tensor, unseen: Tensor, unseen_labels: Tensor) -> float:
    """Fit a linear probe on the training features (images, dim) and return its accuracy on the test features."""
    return _share_right(ridge_fit(known, known_labels)(unseen).argmax(dim=1), unseen_labels)


def ridge_fit(known: Tensor, known_labels: Tensor) -> Callable[[Tensor], Tensor]:
    """Fit a ridge classifier and return a function from features (images, dim) to class scores."""
    mean, std = known.mean(dim=0), known.std(dim=0) + 1e-6
    inputs = _with_one((known - mean) / std).double()  # (images, dim + 1)
    targets = F.one_hot(known_labels).double()  # (images, classes)
    penalty = RIDGE * len(inputs) * torch.eye(inputs.shape[1], dtype=torch.float64)
    weights = torch.linalg.solve(inputs.T @ inputs + penalty, inputs.T @ targets)  # (dim + 1, classes)
    return lambda test: _with_one((test - mean) / std).double() @ weights


def neighbour_accuracy(known: Tensor, known_labels: Tensor, unseen: Tensor, unseen_labels: Tensor) -> float:
    """Return the test accuracy of a vote among the `NEIGHBORS` nearest training features by cosine similarity."""
    known, unseen = F.normalize(known), F.normalize(unseen)
    votes = []
    for queries in torch.split(unseen, QUERIES_AT_ONCE):
        nearest = (queries @ known.T).topk(NEIGHBOURS).indices  # (queries, NEIGHBOURS)
        votes.append(F.one_hot(known_labels[nearest]).sum(dim=1).argmax(dim=1))
    return _share_right(torch.cat(votes), unseen_labels)


def _share_right(answers: Tensor, labels: Tensor) -> float:
    return float((answers == labels).double().mean())


def _with_one(inputs: Tensor) -> Tensor:
    return torch.cat([inputs, torch.ones(len(inputs), 1)], dim=1)
