"""Serializable shortcut settings. This module does not import torch."""

from __future__ import annotations

from dataclasses import dataclass

from ...protocol.errors import InvalidValue


@dataclass(frozen=True, slots=True)
class Shortcuts:
    """Settings that reduce a model's computation. The defaults leave the model unchanged."""

    side: int = 0
    """The reduced input size in pixels, a multiple of the patch size, or 0 for full resolution."""
    merge: int = 0
    """The number of tokens that each block removes by merging (r in the ToMe paper)."""
    prune: tuple[float, ...] = ()
    """The fraction of tokens to keep at evenly spaced depths, such as (1, 0.75, 0.5, 0.25)."""
    prune_by: str = "attention"
    """The importance metric for token pruning: `attention` or `norm`."""
    skip: tuple[int, ...] = ()
    """The zero-based indexes of the blocks to skip."""
    depth: int = 0
    """The number of blocks to run, or 0 for all."""
    attention: str = ""
    """An attention variant such as `window:4`, or empty for exact attention."""
    is_bridged: bool = False
    """Whether to apply a fitted linear correction toward the baseline features."""

    def check(self, image_side: int, patch_side: int, depth: int) -> None:
        """Raise `InvalidValue` if the settings conflict or are out of range for a model of these dimensions."""
        if self.side and not (patch_side <= self.side <= image_side and not self.side % patch_side):
            raise InvalidValue(f"side {self.side}: expected a multiple of {patch_side}, at most {image_side}")
        if not 0 <= self.depth <= depth:
            raise InvalidValue(f"depth {self.depth}: the model has {depth} blocks")
        if any(not 0 <= block < depth for block in self.skip):
            raise InvalidValue(f"skip {self.skip}: blocks are 0 to {depth - 1}")
        if self.merge < 0 or self.merge > (image_side // patch_side) ** 2 // 2:
            raise InvalidValue(
                f"merge {self.merge}: expected 0 to {(image_side // patch_side) ** 2 // 2}, half of the tokens"
            )
        if any(not 0 < fraction <= 1 for fraction in self.prune) or list(self.prune) != sorted(
            self.prune, reverse=True
        ):
            raise InvalidValue(f"prune {self.prune}: expected descending fractions in (0, 1]")
        if self.merge and self.prune:
            raise InvalidValue(f"merge {self.merge} and prune {self.prune}: choose one")
        if self.attention and (self.merge or self.prune or self.side):
            raise InvalidValue(f"attention {self.attention!a} and fewer tokens: choose one")
        if self.prune_by not in ("attention", "norm"):
            raise InvalidValue(f"prune by {self.prune_by!a}: expected attention or norm")


@dataclass(frozen=True, slots=True)
class SlimOptions:
    """Settings that reduce a model's weights, applied by `slim.py`. The defaults leave the model unchanged."""

    heads: float = 1.0
    """The fraction of attention heads to keep in each block."""
    channels: float = 1.0
    """The fraction of hidden channels to keep in each MLP."""
    rank: float = 1.0
    """The fraction of MLP multiplications left after low-rank factorization. 1 disables factorization."""
    kernels: tuple[int, ...] = ()
    """The blocks in which a convolution and the mean token replace attention."""

    def check(self, shortcuts: Shortcuts, depth: int) -> None:
        """Raise `InvalidValue` if the settings conflict with `shortcuts` or are invalid for `depth` blocks."""
        for name, fraction in (("heads", self.heads), ("channels", self.channels), ("rank", self.rank)):
            if not 0 < fraction <= 1:
                raise InvalidValue(f"{name} {fraction:g}: expected a fraction above 0 and at most 1")
        if any(not 0 <= block < depth for block in self.kernels):
            raise InvalidValue(f"kernels {self.kernels}: blocks are 0 to {depth - 1}")
        if self.kernels and (shortcuts.merge or shortcuts.prune or shortcuts.side or shortcuts.attention):
            raise InvalidValue(f"kernels {self.kernels} and fewer tokens or another attention: choose one")
        if self.kernels and self.heads < 1:
            raise InvalidValue(f"kernels {self.kernels} and heads {self.heads:g}: choose one")
