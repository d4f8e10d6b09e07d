"""The configuration of an optimized encoder: its runtime, precision and shortcuts."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field

import msgspec

from ...compat import StrEnum
from ...protocol.errors import InvalidValue
from ..runtimes import Runtime
from .shortcuts import Shortcuts, SlimOptions


class Precision(StrEnum):
    """The numeric format of weights and arithmetic."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"
    INT8 = "int8"
    """INT8 weight matmuls, with activation ranges computed during inference (dynamic quantization)."""
    INT8_STATIC = "int8-static"
    """INT8 weight matmuls and convolutions, with activation ranges calibrated in advance on sample images."""
    INT8_BFLOAT16 = "int8-static+bfloat16"
    """Like `INT8_STATIC`, with the remaining operations in bfloat16."""

    @property
    def is_static(self) -> bool:
        """Whether activation ranges are calibrated in advance."""
        return self in (Precision.INT8_STATIC, Precision.INT8_BFLOAT16)

    @property
    def is_float16(self) -> bool:
        return self is Precision.FLOAT16

    @property
    def is_bfloat16(self) -> bool:
        """Whether unquantized operations run in bfloat16."""
        return self in (Precision.BFLOAT16, Precision.INT8_BFLOAT16)


# The precisions for which each runtime has CPU kernels.
PRECISIONS = {
    Runtime.TORCH: (Precision.FLOAT32, Precision.BFLOAT16),
    Runtime.ONNX: (Precision.FLOAT32, Precision.INT8, Precision.INT8_STATIC),
    Runtime.OPENVINO: (
        Precision.FLOAT32,
        Precision.BFLOAT16,
        Precision.FLOAT16,
        Precision.INT8_STATIC,
        Precision.INT8_BFLOAT16,
    ),
}


@dataclass(frozen=True, slots=True)
class Options:
    """Everything except the original weights that determines an optimized encoder's features.

    The field names are stored in profiles and hashed into fingerprints, so they must not change.
    """

    runtime: Runtime = Runtime.TORCH
    precision: Precision = Precision.FLOAT32
    shortcuts: Shortcuts = field(default_factory=Shortcuts)
    exits: tuple[int, ...] = ()
    """The block counts after which an image may exit early."""
    exit_sureness: tuple[float, ...] = ()
    """The minimum confidence for each exit, calibrated at build time."""
    small_side: int = 0
    """The input size in pixels of the low-resolution path, or 0 to encode every image at full resolution."""
    small_bits: float = 0.0
    """The maximum detail, in bits, of images routed to the low-resolution path. It is calibrated at build time."""
    slim: SlimOptions = field(default_factory=SlimOptions)
    is_cascade: bool = False
    """Whether to run every image at `small_side` first and rerun low-confidence images at full resolution.

    See Wang et al., "Not All Images are Worth 16x16 Words" (2021), section 3. If false, images are routed by detail.
    """
    small_sureness: float = 0.0
    """The minimum confidence at which a cascade accepts the low-resolution result, calibrated at build time."""

    def __post_init__(self) -> None:
        if self.precision not in PRECISIONS[self.runtime]:
            supported = ", ".join(PRECISIONS[self.runtime])
            raise InvalidValue(f"{self.runtime} in {self.precision}: the supported CPU precisions are {supported}")
        if list(self.exits) != sorted(set(self.exits)):
            raise InvalidValue(f"exits {self.exits}: expected ascending block counts")
        if self.exits and self.shortcuts.prune:
            raise InvalidValue(f"exits {self.exits} and prune {self.shortcuts.prune}: choose one")
        if self.is_cascade and (not self.small_side or self.shortcuts.prune):
            raise InvalidValue("a cascade requires small_side and cannot be combined with pruning")
        if self.small_side and self.slim.kernels:
            raise InvalidValue(f"small_side {self.small_side} and kernels {self.slim.kernels}: choose one")

    @property
    def needs_fitting(self) -> bool:
        """Whether building the encoder fits weights or thresholds on sample images."""
        return self.shortcuts.is_bridged or self.slim != SlimOptions() or bool(self.exits or self.small_side)

    @property
    def is_full_model(self) -> bool:
        """Whether the encoder uses no shortcuts and differs from the baseline only in runtime and precision."""
        return self.shortcuts == Shortcuts() and self.slim == SlimOptions() and not self.exits and not self.small_side

    @property
    def is_exact(self) -> bool:
        """Whether the encoder computes the baseline's function in float32, and so differs only by rounding."""
        return self.is_full_model and self.precision is Precision.FLOAT32

    @property
    def depends_on_cpu(self) -> bool:
        """Whether the runtime may saturate or substitute another precision, depending on the CPU's instructions."""
        return self.runtime is not Runtime.ONNX and self.precision is not Precision.FLOAT32

    def serialize(self) -> bytes:
        """Return a canonical serialization of the options for the encoder's fingerprint."""
        fields = asdict(self)
        # Omit newer fields when they are unused, so that older profiles keep their fingerprints.
        if self.slim == SlimOptions():
            del fields["slim"]
        if not self.is_cascade:
            del fields["is_cascade"], fields["small_sureness"]
        return msgspec.json.encode(fields, order="sorted")

    def __str__(self) -> str:
        cuts = self.shortcuts
        parts = [f"{self.runtime} {self.precision}"]
        parts += [f"side {cuts.side}"] * bool(cuts.side)
        parts += [f"merge {cuts.merge}"] * bool(cuts.merge)
        parts += [f"prune {'/'.join(f'{fraction:g}' for fraction in cuts.prune)} by {cuts.prune_by}"] * bool(cuts.prune)
        parts += [f"skip {','.join(map(str, cuts.skip))}"] * bool(cuts.skip)
        parts += [f"depth {cuts.depth}"] * bool(cuts.depth)
        parts += [cuts.attention] * bool(cuts.attention)
        parts += [
            f"{fraction:.0%} of the {what}"
            for fraction, what in (
                (self.slim.heads, "heads"),
                (self.slim.channels, "channels"),
                (self.slim.rank, "perceptrons' products"),
            )
            if fraction != 1
        ]
        parts += [f"kernels {','.join(map(str, self.slim.kernels))}"] * bool(self.slim.kernels)
        parts += [f"exits {','.join(map(str, self.exits))}"] * bool(self.exits)
        parts += [f"{'cascade' if self.is_cascade else 'small'} {self.small_side}"] * bool(self.small_side)
        parts += ["bridged"] * cuts.is_bridged
        return ", ".join(parts)
