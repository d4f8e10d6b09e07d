"""Fingerprints a vLLM model's vision tower from its checkpoint files, since the scheduler does not load weights."""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path
from typing import Any, Final

import numpy as np

from .tower import UncacheableModel, serialize_config

# Language model weights do not affect image features. All other weights are hashed, including unfamiliar ones.
_LANGUAGE_WEIGHTS: Final = re.compile(r"language_model|text_model|lm_head|embed_tokens|^model\.(layers|norm)\.")
_VISION_WEIGHTS: Final = re.compile(r"visual|vision|image|projector|connector")


def fingerprint_checkpoint(vllm_config: Any, release: str) -> str:
    """Return a hex SHA-256 of the vision weights, the model configuration and the vLLM `release`.

    Raises `UncacheableModel` if the weights are not available as local safetensors files.
    """
    model, load = vllm_config.model_config, vllm_config.load_config
    load_format = str(getattr(load.load_format, "value", load.load_format))
    if load_format not in ("auto", "hf", "safetensors"):
        raise UncacheableModel(f"its weights are loaded as {load_format}")
    files = sorted(_find_checkpoint(model, load).glob("*.safetensors"))
    if not files:
        raise UncacheableModel(f"{model.model} has no safetensors files")
    hasher = hashlib.sha256(
        f"{release} {model.dtype} {model.quantization} {serialize_config(model.hf_config)}\0".encode()
    )
    for file in files:
        data = np.memmap(file, np.uint8, "r")
        data_start = 8 + int(data[:8].view("<u8")[0])
        for name, entry in sorted(json.loads(bytes(data[8:data_start])).items()):
            if name != "__metadata__" and (_VISION_WEIGHTS.search(name) or not _LANGUAGE_WEIGHTS.search(name)):
                start, end = entry["data_offsets"]
                hasher.update(f"{name} {entry['dtype']} {entry['shape']}\0".encode())
                hasher.update(data[data_start + start : data_start + end].data)
    return hasher.hexdigest()


def _find_checkpoint(model: Any, load: Any) -> Path:
    """Return the local directory of the model's checkpoint. Raises `UncacheableModel` if there is none."""
    if (folder := Path(model.model)).is_dir():
        return folder
    from huggingface_hub import snapshot_download

    try:  # vLLM has already downloaded the model.
        return Path(
            snapshot_download(model.model, revision=model.revision, cache_dir=load.download_dir, local_files_only=True)
        )
    except (OSError, ValueError) as error:
        raise UncacheableModel(f"the files of {model.model} were not found: {error}") from None
