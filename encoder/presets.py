"""Presets: fixed quantization recipes on checksummed weights, which have the same identity on every device.

A node knows a preset's identity without its weights, so it serves cached features even if the download fails.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import NamedTuple

from ..protocol.keys import EncoderIdentity
from ..protocol.pooling import DINOV2_SMALL, SIGLIP_BASE
from .description import Description, compute_fingerprint
from .images.preprocessing import Preprocessing
from .native import recipes

ProgressCallback = Callable[[int, int], None]
"""Receives the number of bytes downloaded so far and the total."""


class PresetFile(NamedTuple):
    name: str
    size_bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class Preset:
    """A Hub model at one commit and how to run it. The first token of its features is the model's pooled output."""

    name: str
    repository: str
    commit: str
    files: tuple[PresetFile, ...]
    preprocessing: Preprocessing
    recipe: recipes.Recipe
    shape: tuple[int, int]
    version: str = "1"

    @property
    def description(self) -> Description:
        digests = [(file.name, bytes.fromhex(file.sha256)) for file in self.files]
        digests.append(("recipe", sha256(self.recipe.fingerprint.encode()).digest()))
        fingerprint = compute_fingerprint(digests, self.preprocessing, self.shape)
        return Description(EncoderIdentity(self.name, self.version, fingerprint), self.shape)


PRESETS = {
    DINOV2_SMALL: Preset(
        DINOV2_SMALL,
        "facebook/dinov2-small",
        "ed25f3a31f01632728cabb09d1542f84ab7b0056",
        (
            PresetFile("config.json", 547, "1809f83e3bdb1609a501a610ad4a742f4fd8ae44d72ca4aa0df52d1f2ac8628d"),
            PresetFile(
                "model.safetensors", 88_249_960, "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1"
            ),
        ),
        Preprocessing(224, 224, mean=(0.485, 0.456, 0.406), std=(0.229, 0.224, 0.225), shorter_side=256),
        recipes.DINOV2_SMALL,
        shape=(1 + 256, 384),
    ),
    SIGLIP_BASE: Preset(
        SIGLIP_BASE,
        "google/siglip-base-patch16-224",
        "7fd15f0689c79d79e38b1c2e2e2370a7bf2761ed",
        (
            PresetFile("config.json", 432, "cd85b3d28829722820bcb89a2cfbb4160e55fd359249a3044da724166a8d9688"),
            PresetFile("tokenizer.json", 2_399_357, "c6e405cb7c670d56636a9402c81023a55bc6c3c53d89cf02b92f5c5005bfe920"),
            PresetFile(
                "tokenizer_config.json", 711, "d6423dae508cc3a129d22ea443841c111832a1a73125b8f25ea8736951698bcb"
            ),
            PresetFile(
                "model.safetensors", 812_672_320, "2c63cb7d1f2e95ba501893cbb8faeb4ea9a3af295498d35097126228659c2af8"
            ),
        ),
        Preprocessing(224, 224, mean=(0.5, 0.5, 0.5), std=(0.5, 0.5, 0.5)),
        recipes.SIGLIP_BASE,
        shape=(1 + 196, 768),
    ),
}
