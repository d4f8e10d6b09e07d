"""Token merging (ToMe): each block merges its most similar tokens, without any training.

Implemented from Bolya et al., "Token Merging: Your ViT But Faster" (2022), section 3. Tokens are assigned alternately
to sets A and B, and each token in A is matched to the token in B with the most similar attention key. The best `count`
pairs are merged by a size-weighted mean. Attention then weights each token by the number of patches it represents.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor


class Matching(NamedTuple):
    """A bipartite matching from set A (the even tokens) to set B (the odd tokens)."""

    unmerged: Tensor
    """Ascending indexes in A of the tokens that are not merged, (batch, |A| - count)."""
    sources: Tensor
    """Indexes in A of the tokens to merge, (batch, count)."""
    destinations: Tensor
    """Indexes in B of the tokens they are merged into, (batch, count)."""


def match(key: Tensor, count: int, protected: int = 0) -> Matching:
    """Select up to `count` token pairs with the most similar keys (batch, heads, tokens, dim).

    The first `protected` tokens are never paired.
    """
    similar = key.sum(dim=1)  # Sum over heads: (batch, tokens, dim).
    similar = similar / similar.norm(dim=-1, keepdim=True).clamp_min(1e-12)
    a, b = similar[:, ::2], similar[:, 1::2]
    a_protected, b_protected = (protected + 1) // 2, protected // 2
    # Always leave one token in A, because runtimes handle empty tensors inconsistently.
    count = max(0, min(count, a.shape[1] - max(1, a_protected) if b.shape[1] > b_protected else 0))
    scores = a @ b[:, b_protected:].transpose(1, 2)  # (batch, |A|, |B| - protected)
    best, into = scores.max(dim=-1)
    if a_protected:
        best = torch.cat([torch.full_like(best[:, :a_protected], -2.0), best[:, a_protected:]], dim=1)
    order = best.topk(best.shape[1], dim=-1).indices  # Unlike sort, topk exists in every runtime.
    sources = order[:, :count]
    unmerged = order[:, count:].sort(dim=-1)[0]
    return Matching(unmerged, sources, into.gather(1, sources) + b_protected)


def merge(tokens: Tensor, sizes: Tensor, matching: Matching) -> tuple[Tensor, Tensor]:
    """Merge the matched pairs and return the new tokens (batch, n, dim) and their patch counts (batch, n).

    This moves whole rows and accumulates only into the rows that receive a token. Copying all rows and moving
    individual values cost half of the time that merging saved.
    """
    count, staying = int(tokens.shape[1]), int(matching.unmerged.shape[1])
    odd = torch.arange(1, count, 2).expand(len(tokens), -1)
    kept, sources = torch.cat([2 * matching.unmerged, odd], dim=1), 2 * matching.sources
    into = staying + matching.destinations
    before, source_sizes = sizes.gather(1, kept), sizes.gather(1, sources)
    after = before.scatter_add(1, into, source_sizes)
    # Weight each token by its fraction of the merged token. Unmerged tokens have weight 1.
    parts = gather_tokens(tokens, sources) * (source_sizes / after.gather(1, into))[..., None]
    weighted = gather_tokens(tokens, kept) * (before / after)[..., None]
    # Avoid index_put: when exported, it keeps only the last of several tokens with the same destination.
    return weighted.scatter_add(1, into[..., None].expand_as(parts), parts), after


def remap_indexes(matching: Matching, count: int) -> Tensor:
    """Return the index after merging of each of the `count` input tokens, (batch, count)."""
    batch, staying = matching.unmerged.shape
    even = torch.zeros(batch, (count + 1) // 2, dtype=torch.int64)
    even = even.scatter(1, matching.unmerged, torch.arange(staying).expand(batch, -1))
    even = even.scatter(1, matching.sources, staying + matching.destinations)
    odd = staying + torch.arange(count // 2).expand(batch, -1)
    # Interleave the even and odd tokens again.
    if count % 2:
        paired = torch.stack([even[:, :-1], odd], dim=2).flatten(1)
        return torch.cat([paired, even[:, -1:]], dim=1)
    return torch.stack([even, odd], dim=2).flatten(1)


def gather_tokens(tokens: Tensor, indexes: Tensor) -> Tensor:
    """Select the tokens at `indexes` (batch, n) from `tokens` (batch, tokens, dim)."""
    return (
        tokens.flatten(0, 1).index_select(0, _flatten_indexes(tokens, indexes)).view(len(tokens), -1, tokens.shape[-1])
    )


def _flatten_indexes(tokens: Tensor, indexes: Tensor) -> Tensor:
    """Convert per-image token indexes to indexes into the flattened batch, (batch × n,)."""
    if len(tokens) == 1:
        return indexes[0]
    return (indexes + int(tokens.shape[1]) * torch.arange(len(tokens))[:, None]).flatten()
