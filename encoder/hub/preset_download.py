"""Downloads a preset's files into the Hugging Face cache and verifies their checksums."""

from __future__ import annotations

import logging
import os
from dataclasses import replace
from pathlib import Path

from ...protocol.errors import EncoderUnavailable, InvalidValue
from ..native.block_checksums import verify_on_read
from ..presets import PRESETS, Preset, PresetFile, ProgressCallback
from .cache import CachedModel
from .download_progress import report_downloads
from .model_files import HubFile, get_cache_directory
from .retries import Unreachable

_log = logging.getLogger(__name__)


def fetch_native_preset(preset: Preset, on_progress: ProgressCallback | None = None, *, rehash: bool = False) -> Path:
    """Like `fetch_preset`, for the native runtime. Weights that were hashed once are verified as that reads them."""
    snapshot = CachedModel(preset.repository).get_snapshot(preset.commit)

    def check(file: PresetFile) -> bool:
        return verify_on_read(snapshot / file.name, file.size_bytes, file.sha256, get_cache_directory(), rehash=rehash)

    weights = [file for file in preset.files if file.name.endswith(".safetensors")]
    checked = list(filter(check, weights))
    fetch_preset(replace(preset, files=tuple(file for file in preset.files if file not in checked)), on_progress)
    for file in weights:
        if file not in checked and not check(file):
            raise EncoderUnavailable(f"{snapshot / file.name} was damaged right after its download; check the disk")
    return snapshot


def fetch_preset(preset: Preset, on_progress: ProgressCallback | None = None) -> Path:
    """Return the directory of the preset's verified files, downloading those that are missing or damaged.

    Raises:
        EncoderUnavailable: If a request to the Hub fails or the files cannot be stored.
        InvalidValue: If a freshly downloaded file has the wrong checksum.
    """
    cached = CachedModel(preset.repository)
    files = [HubFile(file.name, file.size_bytes, file.sha256) for file in preset.files]
    try:
        directory = cached.fetch(preset.commit, files, on_progress)
    except EncoderUnavailable as error:
        if not isinstance(error.__cause__, Unreachable):
            raise
        raise EncoderUnavailable(
            f"{error} For an offline device, run `edgecache-encoder download {preset.name} --to DIR` elsewhere and "
            f"copy the contents of DIR into {cached.root}."
        ) from error
    cached.remove_leftovers()
    cached.pin(preset.commit, preset.name)
    _pin_earlier_downloads()
    return directory


def fetch_sentencepiece(preset: Preset) -> Path | None:
    """Return the verified path of `preset.sentencepiece`, or None if there is none or its download fails."""
    if (file := preset.sentencepiece) is None:
        return None
    try:
        # The file is too small for progress reports, which a worker may not send after it has loaded.
        with report_downloads(lambda *_: None):
            directory = CachedModel(preset.repository).fetch(preset.commit, [HubFile(*file)])
    except (EncoderUnavailable, InvalidValue) as error:
        _log.warning(
            "%s Texts work without this file, but the first one takes seconds. For an offline device, copy the "
            "result of `edgecache-encoder download %s --to DIR` again.",
            error,
            preset.name,
        )
        return None
    return directory / file.name


def copy_preset(preset: Preset, root: Path) -> None:
    """Write the preset's files under `root`, in the layout of a Hugging Face cache. Also raises `OSError`."""
    directory = fetch_preset(preset)
    paths = [directory / file.name for file in preset.files]
    if (sentencepiece := fetch_sentencepiece(preset)) is not None:
        paths.append(sentencepiece)
    copy = CachedModel(preset.repository, root)
    copy.add_copies(preset.commit, paths)
    copy.pin(preset.commit, preset.name)


def _pin_earlier_downloads() -> None:
    """Pin the presets that an earlier release downloaded. A node may not load a secondary one for months."""
    for preset in PRESETS.values():
        cached = CachedModel(preset.repository)
        if os.path.isdir(cached.get_snapshot(preset.commit)):
            cached.pin(preset.commit, preset.name)
