"""Names the vision tower of a model that vLLM runs, by its files: the scheduler has no weights in memory."""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path
from typing import Any, Final

import numpy as np

from .tower import Unnameable, options_of

# Weights that no picture meets. All others count, also those whose names we have never seen.
_WORDS: Final = re.compile(r"language_model|text_model|lm_head|embed_tokens|^model\.(layers|norm)\.")
_PICTURES: Final = re.compile(r"visual|vision|image|projector|connector")


def version_of(vllm_config: Any, release: str) -> str:
    """SHA-256 over all that features depend on, besides the pixels; Unnameable."""
    model, load = vllm_config.model_config, vllm_config.load_config
    form = str(getattr(load.load_format, "value", load.load_format))
    if form not in ("auto", "hf", "safetensors"):
        raise Unnameable(f"its weights are loaded as {form}")
    files = sorted(_folder(model, load).glob("*.safetensors"))
    if not files:
        raise Unnameable(f"{model.model} has no safetensors files")
    whole = hashlib.sha256(f"{release} {model.dtype} {model.quantization} {options_of(model.hf_config)}\0".encode())
    for file in files:
        data = np.memmap(file, np.uint8, "r")
        begin = 8 + int(data[:8].view("<u8")[0])
        for name, entry in sorted(json.loads(bytes(data[8:begin])).items()):
            if name != "__metadata__" and (_PICTURES.search(name) or not _WORDS.search(name)):
                start, end = entry["data_offsets"]
                whole.update(f"{name} {entry['dtype']} {entry['shape']}\0".encode())
                whole.update(data[begin + start : begin + end].data)
    return whole.hexdigest()


def _folder(model: Any, load: Any) -> Path:
    if (folder := Path(model.model)).is_dir():
        return folder
    from huggingface_hub import snapshot_download

    try:  # vLLM has downloaded it
        return Path(
            snapshot_download(model.model, revision=model.revision, cache_dir=load.download_dir, local_files_only=True)
        )
    except (OSError, ValueError) as error:
        raise Unnameable(f"the files of {model.model} were not found: {error}") from None
