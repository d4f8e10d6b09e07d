"""Runs a vision transformer with fewer tokens, fewer blocks or a smaller input while preserving its output shape.

The cache stores one feature shape per encoder, so merged and pruned tokens are restored to the full grid at the end.
`encoder/workbench/measure.py` measures the loss of fidelity, and a bridge (see `bridge.py`) recovers part of it.
"""

from __future__ import annotations

from copy import deepcopy

import torch
from torch import Tensor, nn

from ..models.vit import Block, VisionTransformer
from . import merging, pruning
from .resolution import Regrid, Shrink
from .shortcuts import Shortcuts
from .ways import way


class ReducedVit(nn.Module):
    """Maps pixels (batch, 3, side, side) to the full grid's tokens (batch, tokens, dim), using `shortcuts`."""

    position: Tensor

    def __init__(self, model: VisionTransformer, shortcuts: Shortcuts) -> None:
        super().__init__()
        shape = model.shape
        shortcuts.check(shape.image_side, shape.patch_side, shape.depth)
        self.model = _looking(model, shortcuts.attention) if shortcuts.attention else model
        self.shortcuts = shortcuts
        self.side = shortcuts.side or shape.image_side
        is_smaller = self.side != shape.image_side
        self.shrink = Shrink(shape.image_side, self.side) if is_smaller else nn.Identity()
        self.regrid = Regrid(self.side // shape.patch_side, shape.grid_side) if is_smaller else nn.Identity()
        rows = self.side // shape.patch_side
        self.register_buffer("position", model.position_at(rows, rows).detach(), persistent=False)
        self.bridge: nn.Module = nn.Identity()
        depth = shortcuts.depth or shape.depth
        self.run = [index for index in range(depth) if index not in shortcuts.skip]

    def forward(self, pixels: Tensor) -> Tensor:
        tokens = self.unbridged(pixels)
        bridged: Tensor = self.bridge(tokens)
        return bridged

    def unbridged(self, pixels: Tensor) -> Tensor:
        """Return the features before the bridge's linear correction, for fitting the bridge."""
        state = self.start(pixels)
        for index in self.run:
            self.block(state, index)
        return self.finish(state)

    def start(self, pixels: Tensor) -> Tokens:
        """Downscale and embed `pixels`, and return the token state for the first block."""
        return Tokens.all_of(self.model.embed(self.shrink(pixels), self.position))

    def finish(self, kept: Tokens) -> Tensor:
        """Convert the token state after any block to normalized, full-grid features, without applying the bridge."""
        extra = self.model.shape.extra_tokens
        full: Tensor = self.model.norm(kept.on_the_grid())
        if isinstance(self.regrid, nn.Identity):
            return full
        return torch.cat([full[:, :extra], self.regrid(full[:, extra:])], dim=1)

    def block(self, kept: Tokens, index: int) -> None:
        """Run block `index` on the active tokens, merging or pruning as configured, and update the state in place."""
        block, shortcuts, extra = self.model.blocks[index], self.shortcuts, self.model.shape.extra_tokens
        assert isinstance(block, Block)
        log_sizes = kept.sizes.log() if shortcuts.merge else None
        output = block.mix(kept.tokens, log_sizes)
        kept.tokens = output.tokens
        if shortcuts.merge:
            kept.merge(merging.match(output.key, shortcuts.merge, extra))
        elif shortcuts.prune:
            kept.tokens = block.refine(kept.tokens)
            fraction = pruning.share_at(shortcuts.prune, index, self.model.shape.depth)
            count = extra + max(1, round(fraction * (kept.all - extra)))
            if count < int(kept.tokens.shape[1]):
                classes = self.model.shape.class_tokens
                by_norm = shortcuts.prune_by == "norm"
                importance = (
                    pruning.importance_by_norm(kept.tokens)
                    if by_norm
                    else pruning.importance_by_attention(output.query, output.key, classes)
                )
                kept.prune(pruning.keep(importance, count, extra))
            return
        kept.tokens = block.refine(kept.tokens)


def _looking(model: VisionTransformer, attention: str) -> VisionTransformer:
    """Return a copy of `model` that uses the named attention variant in every block."""
    copied = deepcopy(model)
    for index, block in enumerate(copied.blocks):
        assert isinstance(block, Block)
        block.attention.attend = way(attention, model.shape, index)
    return copied


class Tokens:
    """The active tokens, with the bookkeeping needed to restore the full grid after merging or pruning."""

    def __init__(self, tokens: Tensor, sizes: Tensor, where: Tensor) -> None:
        self.tokens = tokens
        """(batch, n, dim)"""
        self.sizes = sizes
        """The number of patches that each token represents, (batch, n)."""
        self.where = where
        """The current index of each original token, (batch, total). Indexes from `total` up refer to pruned tokens."""
        self.aside: list[Tensor] = []
        self.all = int(where.shape[1])

    @classmethod
    def all_of(cls, tokens: Tensor) -> Tokens:
        """Return the initial state, in which no token has been merged or pruned."""
        index_map = torch.arange(int(tokens.shape[1])).expand(
            len(tokens), -1
        )  # int() makes the tracer record a constant.
        return cls(tokens, torch.ones_like(tokens[..., 0]), index_map)

    def merge(self, matching: merging.Matching) -> None:
        """Merge the tokens that `matching` pairs."""
        moved = merging.places(matching, int(self.tokens.shape[1]))
        self.tokens, self.sizes = merging.merge(self.tokens, self.sizes, matching)
        self.where = moved.gather(1, self.where)

    def prune(self, kept: pruning.Kept) -> None:
        """Freeze the pruned tokens at their current values and remove them from the active set."""
        moved = pruning.places(kept, self.all + sum(tokens.shape[1] for tokens in self.aside))
        # Previously pruned tokens keep their indexes, which follow those of the active tokens.
        unmoved = self.all + torch.arange(sum(tokens.shape[1] for tokens in self.aside)).expand(len(moved), -1)
        padding = torch.zeros(len(moved), self.all - moved.shape[1], dtype=torch.int64)
        self.where = torch.cat([moved, padding, unmoved], dim=1).gather(1, self.where)
        self.aside.append(merging.rows(self.tokens, kept.aside))
        self.tokens, self.sizes = merging.rows(self.tokens, kept.on), self.sizes.gather(1, kept.on)

    def on_the_grid(self) -> Tensor:
        """Return one token per original position, (batch, total, dim)."""
        if not self.aside:
            return self.tokens if self.tokens.shape[1] == self.all else merging.rows(self.tokens, self.where)
        padding = self.tokens.new_zeros(len(self.tokens), self.all - self.tokens.shape[1], self.tokens.shape[2])
        return merging.rows(torch.cat([self.tokens, padding, *self.aside], dim=1), self.where)
