"""Loads a preset on the native runtime."""

from __future__ import annotations

import threading
from importlib.util import find_spec

from ...protocol.pooling import TEXT_PRESET_NAMES
from ..hub.preset_download import fetch_preset, fetch_sentencepiece
from ..presets import Preset, ProgressCallback
from .embedding_encoder import EmbeddingEncoder
from .image_encoder import ImageEncoder
from .native_encoder import NativeEncoder


def load(
    preset: Preset, threads: int, on_progress: ProgressCallback | None = None, *, is_pooled: bool = False
) -> ImageEncoder:
    """Download the preset if necessary and load it. Errors are as for `fetch_preset`."""
    directory, has_texts = fetch_preset(preset, on_progress), preset.name in TEXT_PRESET_NAMES
    if preset.sentencepiece is not None and find_spec("sentencepiece"):
        # A device with an older offline copy must not wait for the network at every start.
        threading.Thread(target=fetch_sentencepiece, args=(preset,), name="fetches-tokenizer", daemon=True).start()
    base = NativeEncoder(preset.description, preset.preprocessing, directory, preset.recipe, threads)
    if not (is_pooled or has_texts):
        return base
    description = preset.describe(is_pooled=is_pooled)
    return EmbeddingEncoder(description, base, directory, is_projected=has_texts, sentencepiece=preset.sentencepiece)
