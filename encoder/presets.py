"""Presets: fixed quantization recipes on checksummed weights, which have the same identity on every device.

A node knows a preset's identity without its weights, so it serves cached features even if the download fails.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import NamedTuple

from ..protocol.keys import EncoderIdentity
from ..protocol.pooling import DINOV2_SMALL, SIGLIP2_BASE, SIGLIP_BASE
from .description import Description, compute_fingerprint
from .images.preprocessing import BILINEAR, Preprocessing
from .native import recipes
from .spec import POOLED_SUFFIX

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
    sentencepiece: PresetFile | None = None
    """An optional form of `tokenizer.json` that loads faster. It gives the same IDs, so it is not in the identity."""
    packed_names: tuple[str, ...] = ()
    """The files of its packed towers, which are never evicted. Deriving these names would need the checkpoint."""

    @property
    def description(self) -> Description:
        return self.describe(is_pooled=False)

    def describe(self, *, is_pooled: bool) -> Description:
        """Return the description of the preset, or of its variant that keeps only the first token."""
        name, shape = (self.name + POOLED_SUFFIX, (1, self.shape[1])) if is_pooled else (self.name, self.shape)
        digests = [(file.name, bytes.fromhex(file.sha256)) for file in self.files]
        digests.append(("recipe", sha256(self.recipe.fingerprint.encode()).digest()))
        fingerprint = compute_fingerprint(digests, self.preprocessing, shape)
        return Description(EncoderIdentity(name, self.version, fingerprint), shape)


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
        packed_names=("a43ccf7673bf60df73a5a3f6fe8504ce.vit",),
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
        packed_names=(
            "aa87af669ad99bdfa34e408e1e5e8d78.vit",
            "7e8a56a0e6056fdf9f9ddd71502091d4.vit",
            "3b73cc95e24f42feee21cfcc1b3cd7fd.vit",
        ),
    ),
    SIGLIP2_BASE: Preset(
        SIGLIP2_BASE,
        "google/siglip2-base-patch16-224",
        "75de2d55ec2d0b4efc50b3e9ad70dba96a7b2fa2",
        (
            PresetFile("config.json", 253, "fe8b5fe6d5734360678fd71c11c21e1ea3364bd8598d34295d9206335973ffd7"),
            PresetFile(
                "tokenizer.json", 34_363_039, "cb9140fae3ac5122c972d37adf83e1248471a38147ad76f8215c8872c6fd8322"
            ),
            PresetFile(
                "tokenizer_config.json", 47_164, "14afe629fe4959b9e0d51e1852b8d9f7ad074f90a1a7125a4fcdd17f06e78fc8"
            ),
            PresetFile(
                "model.safetensors", 1_500_800_904, "612923381c76ec5a9bed335d1c48827e3f2e506ac31b044b63b2031fadee6a0b"
            ),
        ),
        Preprocessing(224, 224, mean=(0.5, 0.5, 0.5), std=(0.5, 0.5, 0.5), resample=BILINEAR),
        recipes.SIGLIP2_BASE,
        shape=(1 + 196, 768),
        packed_names=(
            "b5291d7ff053f3144bb3d0ff5fab1517.vit",
            "0a44f816713ed50166991e1caf328fbb.vit",
            "ffe890d10653a144764309b865fc98f5.vit",
        ),
        sentencepiece=PresetFile(
            "tokenizer.model", 4_241_003, "61a7b147390c64585d6c3543dd6fc636906c9af3865a5548f27f31aee1d4c8e2"
        ),
    ),
}
