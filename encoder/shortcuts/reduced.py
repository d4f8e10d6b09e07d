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
from .attention_variants import make_attention
from .resolution import ImageDownsampler, TokenUpsampler
from .shortcuts import Shortcuts


class ReducedVit(nn.Module):
    """Maps pixels (batch, 3, side, side) to the full grid's tokens (batch, tokens, dim), using `shortcuts`."""

    position: Tensor

    def __init__(self, model: VisionTransformer, shortcuts: Shortcuts) -> None:
        super().__init__()
        shape = model.shape
        shortcuts.check(shape.image_side, shape.patch_side, shape.depth)
        self.model = _replace_attention(model, shortcuts.attention) if shortcuts.attention else model
        self.shortcuts = shortcuts
        self.side = shortcuts.side or shape.image_side
        is_smaller = self.side != shape.image_side
        self.shrink = ImageDownsampler(shape.image_side, self.side) if is_smaller else nn.Identity()
        self.regrid = TokenUpsampler(self.side // shape.patch_side, shape.grid_side) if is_smaller else nn.Identity()
        rows = self.side // shape.patch_side
        self.register_buffer("position", model.interpolate_position(rows, rows).detach(), persistent=False)
        self.bridge: nn.Module = nn.Identity()
        depth = shortcuts.depth or shape.depth
        self.block_indexes = [index for index in range(depth) if index not in shortcuts.skip]

    def forward(self, pixels: Tensor) -> Tensor:
        tokens = self.forward_without_bridge(pixels)
        bridged: Tensor = self.bridge(tokens)
        return bridged

    def forward_without_bridge(self, pixels: Tensor) -> Tensor:
        """Return the features before the bridge's linear correction, for fitting the bridge."""
        state = self.start(pixels)
        for index in self.block_indexes:
            self.run_block(state, index)
        return self.finish(state)

    def start(self, pixels: Tensor) -> TokenState:
        """Downscale and embed `pixels`, and return the token state for the first block."""
        return TokenState.from_tokens(self.model.embed(self.shrink(pixels), self.position))

    def finish(self, state: TokenState) -> Tensor:
        """Convert the token state after any block to normalized, full-grid features, without applying the bridge."""
        extra = self.model.shape.extra_tokens
        full: Tensor = self.model.norm(state.restore_grid())
        if isinstance(self.regrid, nn.Identity):
            return full
        return torch.cat([full[:, :extra], self.regrid(full[:, extra:])], dim=1)

    def run_block(self, state: TokenState, index: int) -> None:
        """Run block `index` on the active tokens, merging or pruning as configured, and update the state in place."""
        block, shortcuts, extra = self.model.blocks[index], self.shortcuts, self.model.shape.extra_tokens
        assert isinstance(block, Block)
        log_sizes = state.sizes.log() if shortcuts.merge else None
        output = block.apply_attention(state.tokens, log_sizes)
        state.tokens = output.tokens
        if shortcuts.merge:
            state.merge(merging.match(output.key, shortcuts.merge, extra))
        elif shortcuts.prune:
            state.tokens = block.apply_mlp(state.tokens)
            fraction = pruning.get_keep_fraction(shortcuts.prune, index, self.model.shape.depth)
            count = extra + max(1, round(fraction * (state.total - extra)))
            if count < int(state.tokens.shape[1]):
                classes = self.model.shape.class_tokens
                by_norm = shortcuts.prune_by == "norm"
                importance = (
                    pruning.score_by_norm(state.tokens)
                    if by_norm
                    else pruning.score_by_attention(output.query, output.key, classes)
                )
                state.prune(pruning.select_tokens(importance, count, extra))
            return
        state.tokens = block.apply_mlp(state.tokens)


def _replace_attention(model: VisionTransformer, attention: str) -> VisionTransformer:
    """Return a copy of `model` that uses the named attention variant in every block."""
    copied = deepcopy(model)
    for index, block in enumerate(copied.blocks):
        assert isinstance(block, Block)
        block.attention.attend = make_attention(attention, model.shape, index)
    return copied


class TokenState:
    """The active tokens, with the bookkeeping needed to restore the full grid after merging or pruning."""

    def __init__(self, tokens: Tensor, sizes: Tensor, index_map: Tensor) -> None:
        self.tokens = tokens
        """(batch, n, dim)"""
        self.sizes = sizes
        """The number of patches that each token represents, (batch, n)."""
        self.index_map = index_map
        """The current index of each original token, (batch, total). Indexes from `total` up refer to pruned tokens."""
        self.pruned: list[Tensor] = []
        self.total = int(index_map.shape[1])

    @classmethod
    def from_tokens(cls, tokens: Tensor) -> TokenState:
        """Return the initial state, in which no token has been merged or pruned."""
        index_map = torch.arange(int(tokens.shape[1])).expand(
            len(tokens), -1
        )  # int() makes the tracer record a constant.
        return cls(tokens, torch.ones_like(tokens[..., 0]), index_map)

    def merge(self, matching: merging.Matching) -> None:
        """Merge the tokens that `matching` pairs."""
        moved = merging.remap_indexes(matching, int(self.tokens.shape[1]))
        self.tokens, self.sizes = merging.merge(self.tokens, self.sizes, matching)
        self.index_map = moved.gather(1, self.index_map)

    def prune(self, selection: pruning.TokenSelection) -> None:
        """Freeze the pruned tokens at their current values and remove them from the active set."""
        moved = pruning.remap_indexes(selection, self.total + sum(tokens.shape[1] for tokens in self.pruned))
        # Previously pruned tokens keep their indexes, which follow those of the active tokens.
        unmoved = self.total + torch.arange(sum(tokens.shape[1] for tokens in self.pruned)).expand(len(moved), -1)
        padding = torch.zeros(len(moved), self.total - moved.shape[1], dtype=torch.int64)
        self.index_map = torch.cat([moved, padding, unmoved], dim=1).gather(1, self.index_map)
        self.pruned.append(merging.gather_tokens(self.tokens, selection.pruned))
        self.tokens, self.sizes = (
            merging.gather_tokens(self.tokens, selection.active),
            self.sizes.gather(1, selection.active),
        )

    def restore_grid(self) -> Tensor:
        """Return one token per original position, (batch, total, dim)."""
        if not self.pruned:
            return (
                self.tokens
                if self.tokens.shape[1] == self.total
                else merging.gather_tokens(self.tokens, self.index_map)
            )
        padding = self.tokens.new_zeros(len(self.tokens), self.total - self.tokens.shape[1], self.tokens.shape[2])
        return merging.gather_tokens(torch.cat([self.tokens, padding, *self.pruned], dim=1), self.index_map)
