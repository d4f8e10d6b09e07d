"""Describes a vision transformer's architecture for both the native runtime and the torch model."""

from __future__ import annotations

from dataclasses import dataclass

SWIGLU = "swiglu"  # DINOv2 giant


@dataclass(frozen=True, slots=True)
class VitShape:
    """The architecture hyperparameters of a vision transformer. The field names are stored in weight files."""

    image_side: int = 32
    stem: tuple[int, ...] = (48, 96, 192)
    """Channels per stem stage. Each stage after the first halves the resolution. Empty selects a patch embedding."""
    patch_side: int = 4
    """The patch size in pixels. With a convolutional stem, it must be 2 ** (stages - 1)."""
    dim: int = 192
    depth: int = 4
    heads: int = 3
    mlp_ratio: int = 4
    classes: int = 10
    """The output size of the classification head on the mean token, or 0 for no head."""
    mlp_dim: int = 0
    """The hidden width of the MLPs, or 0 to use `mlp_ratio` × `dim`."""
    class_tokens: int = 0
    """The number of learned prefix tokens with position embeddings. DeiT has two, and most other models have one."""
    registers: int = 0
    """The number of register tokens, which follow the class tokens and have no position embedding.

    See Darcet et al., "Vision Transformers Need Registers" (2023).
    """
    activation: str = "gelu"
    norm_eps: float = 1e-5
    is_patch_biased: bool = True
    is_qkv_biased: bool = True
    norms_first: bool = False
    """Whether to apply LayerNorm before the first block, as CLIP does."""
    norms_last: bool = True
    """Whether to apply LayerNorm after the last block. CLIP's last hidden state is not normalized."""
    scales_layers: bool = False
    """Whether residual branches use LayerScale (Touvron et al., 2021), as in DINOv2."""
    antialiases_position: bool = True
    """Whether to antialias downscaled position embeddings. In transformers, only DINOv2 with registers does."""

    @property
    def grid_side(self) -> int:
        """The number of patches along one side of the image."""
        return self.image_side // self.patch_side

    @property
    def extra_tokens(self) -> int:
        """The number of class and register tokens that precede the patch tokens."""
        return self.class_tokens + self.registers

    @property
    def mlp_width(self) -> int:
        """The hidden width of each MLP."""
        return self.mlp_dim or self.mlp_ratio * self.dim
