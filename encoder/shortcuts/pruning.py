"""Token pruning: the least important tokens skip the remaining blocks and keep their current values.

Importance is either a token's norm or the attention it receives from the class token, as in Liang et al., "EViT: Not
All Patches are What You Need" (2022). Without a class token, attention from all tokens is used. A schedule sets the
fraction of tokens that remain active at each depth.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class TokenSelection(NamedTuple):
    """The indexes of the active and the pruned tokens, each (batch, n) in ascending order."""

    active: Tensor
    pruned: Tensor


def score_by_attention(query: Tensor, key: Tensor, class_tokens: int) -> Tensor:
    """Return the attention (batch, tokens) received from the class tokens, or from all tokens if there are none."""
    queries = query[:, :, :class_tokens] if class_tokens else query  # (batch, heads, queries, dim)
    scores = queries @ key.transpose(-1, -2) * key.shape[-1] ** -0.5
    importance: Tensor = scores.softmax(dim=-1).mean(dim=(1, 2))
    return importance


def score_by_norm(tokens: Tensor) -> Tensor:
    """Return the L2 norm of each token, (batch, tokens)."""
    length: Tensor = tokens.norm(dim=-1)
    return length


def select_tokens(importance: Tensor, count: int, protected: int = 0) -> TokenSelection:
    """Select the `count` most important tokens, always including the first `protected`."""
    assert protected <= count <= importance.shape[1]
    if protected:
        always = torch.full_like(importance[:, :protected], float("inf"))
        importance = torch.cat([always, importance[:, protected:]], dim=1)
    order = importance.topk(importance.shape[1], dim=-1).indices  # Unlike sort, topk exists in every runtime.
    return TokenSelection(order[:, :count].sort(dim=-1)[0], order[:, count:].sort(dim=-1)[0])


def remap_indexes(selection: TokenSelection, pruned_start: int) -> Tensor:
    """Return each token's index after pruning, (batch, tokens). Pruned tokens are numbered from `pruned_start`."""
    batch, active, pruned = len(selection.active), selection.active.shape[1], selection.pruned.shape[1]
    where = torch.zeros(batch, active + pruned, dtype=torch.int64)
    where = where.scatter(1, selection.active, torch.arange(active).expand(batch, -1))
    return where.scatter(1, selection.pruned, pruned_start + torch.arange(pruned).expand(batch, -1))


def get_keep_fraction(schedule: Sequence[float], block: int, depth: int) -> float:
    """Return the fraction of tokens that remain active after `block`.

    The schedule is spread evenly over `depth` blocks, so (1, 0.75, 0.5, 0.25) steps down after each quarter.
    """
    return schedule[min(len(schedule) - 1, block * len(schedule) // depth)]
