"""Loads a preset on the native runtime."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from ...protocol.pooling import SIGLIP_BASE
from ..native.checkpoint import parse_shape, read_config
from ..native.tensor_file import index_tensors
from ..presets import Preset, ProgressCallback
from ..runtimes import Array
from .native_encoder import NativeEncoder
from .preset_download import fetch_preset
from .siglip import PoolingHead, TextTower
from .tokenizer import OptionalTokenizer


def load(preset: Preset, threads: int, on_progress: ProgressCallback | None = None) -> NativeEncoder:
    """Download the preset if necessary and load it. Errors are as for `fetch_preset`."""
    directory = fetch_preset(preset, on_progress)
    if preset.name == SIGLIP_BASE:
        return SiglipEncoder(preset, directory, threads)
    return NativeEncoder(preset.description, preset.preprocessing, directory, preset.recipe, threads)


class SiglipEncoder(NativeEncoder):
    """Encodes an image as its embedding followed by its patch tokens, and a text as an embedding in the same space."""

    def __init__(self, preset: Preset, directory: Path, threads: int) -> None:
        super().__init__(preset.description, preset.preprocessing, directory, preset.recipe, threads)
        tensors, config = index_tensors(directory / "model.safetensors"), read_config(directory)
        self._head = PoolingHead(tensors, parse_shape(config).heads)
        self._text_tower = TextTower(tensors, config["text_config"]["num_attention_heads"])
        self._tokenizer = OptionalTokenizer(directory, "siglip", self._text_tower.tokens_max)

    def run_tower(self, pixels: Array) -> Array:
        tokens = super().run_tower(pixels)
        return np.concatenate([self._head(tokens), tokens])

    def encode_text(self, file: bytes) -> Array:
        return self._text_tower(self._tokenizer.encode_file(file))
