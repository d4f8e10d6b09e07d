"""Loads a preset on the native runtime."""

from __future__ import annotations

import logging
import threading
from importlib.util import find_spec
from pathlib import Path

from ...protocol.pooling import TEXT_PRESET_NAMES
from ..hub.preset_download import fetch_native_preset, fetch_sentencepiece
from ..native.block_checksums import DamagedWeights
from ..presets import Preset, ProgressCallback
from .embedding_encoder import EmbeddingEncoder
from .image_encoder import ImageEncoder
from .native_encoder import NativeEncoder

_log = logging.getLogger(__name__)


def load(
    preset: Preset, threads: int, on_progress: ProgressCallback | None = None, *, is_pooled: bool = False
) -> ImageEncoder:
    """Download the preset if necessary and load it. Errors are as for `fetch_preset`."""
    directory = fetch_native_preset(preset, on_progress)
    if preset.sentencepiece is not None and find_spec("sentencepiece"):
        # A device with an older offline copy must not wait for the network at every start.
        threading.Thread(target=fetch_sentencepiece, args=(preset,), name="fetches-tokenizer", daemon=True).start()
    try:
        return _open(preset, directory, threads, is_pooled=is_pooled)
    except DamagedWeights as error:
        _log.warning("%s; verifying the whole file", error)
    return _open(preset, fetch_native_preset(preset, on_progress, rehash=True), threads, is_pooled=is_pooled)


def _open(preset: Preset, directory: Path, threads: int, *, is_pooled: bool) -> ImageEncoder:
    has_texts = preset.name in TEXT_PRESET_NAMES
    base = NativeEncoder(preset.description, preset.preprocessing, directory, preset.recipe, threads)
    if not (is_pooled or has_texts):
        return base
    description = preset.describe(is_pooled=is_pooled)
    return EmbeddingEncoder(description, base, directory, is_projected=has_texts, sentencepiece=preset.sentencepiece)
