"""Recipes assign a precision to each step of a model. `docs/native-runtime.md` lists their measured accuracy."""

from __future__ import annotations

from dataclasses import dataclass

from .layers import Precision
from .plan import BlockPrecisions, Plan
from .shape import VitShape

ARITHMETIC_VERSION = 1
"""Increment this whenever packing or a kernel changes any bit. That gives the presets new identities."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """Determines the packed bytes of a checkpoint, and hence its features."""

    bits: tuple[tuple[int, int, int, int, int], ...]
    """For each block, the bits of (qkv, attention, out, up, down). The last entry applies to all further blocks."""
    pixel_range: int = 2
    """Calibration pixels lie within ± this value. ImageNet normalization gives about 2."""
    probe_error_max: float | None = None
    """If set, the recipe is used only if every calibration token is within this cosine distance of float32."""

    @property
    def fingerprint(self) -> str:
        """A string that changes whenever the features would."""
        bits = "/".join(",".join(map(str, block)) for block in self.bits)
        return f"native-{ARITHMETIC_VERSION}:{bits}:{self.pixel_range}:{self.probe_error_max}"

    def make_plan(self, shape: VitShape, height: int, width: int) -> Plan:
        rows = (self.bits[min(index, len(self.bits) - 1)] for index in range(shape.depth))
        return Plan(
            shape, height, width, tuple(BlockPrecisions(*(Precision(bits // 8) for bits in row)) for row in rows)
        )


_FLOAT32 = (32, 32, 32, 32, 32)
_INT16 = (16, 16, 16, 16, 16)
_INT8 = (8, 16, 8, 8, 8)

FLOAT32 = Recipe((_FLOAT32,))
LOSSLESS = Recipe((_INT16,), probe_error_max=5e-6)
DINOV2_SMALL = Recipe((_INT16, _INT8))
SIGLIP_BASE = Recipe((_INT16,) * 8 + (_INT8,), pixel_range=1)
