"""Fingerprints a vLLM model's vision tower from its checkpoint files, since the scheduler does not load weights."""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path
from typing import Any, Final

import numpy as np
from transformers import PretrainedConfig

from ...client.call_keys.hashing import Unhashable, hash_value, sort_keys
from ...common.hub_snapshots import find_snapshot
from ...protocol.safetensors_header import parse_header

# The language model's layers do not affect image features. All other weights are hashed, including unfamiliar ones and
# the token embeddings, in which some models look up image tokens.
_LANGUAGE_WEIGHTS: Final = re.compile(r"language_model|text_model|lm_head|^model\.(layers|norm)\.")
_VISION_WEIGHTS: Final = re.compile(r"visual|vision|image|projector|connector|embed")
# vLLM normalizes pixels inside some towers, so the processor's settings count, as does a checkpoint's own code.
_SETTINGS_FILES: Final = ("*processor_config.json", "*quant*.json", "*.safetensors.index.json", "*.py")
_MODEL_SETTINGS: Final = (
    "code_revision",
    "dtype",
    "hf_image_processor_config",
    "model_class_overrides",
    "model_impl",
    "quantization",
    "quantization_config",
)
# Multimodal settings that only size caches and queues. Any other setting may change the features.
_CAPACITY_SETTINGS: Final = re.compile(
    r"limit_per_prompt|skip_mm_profiling|mm_encoder_only|.*_(cache|ipc|hasher)(_.*)?"
)
_PROVENANCE_KEYS: Final = {"_name_or_path", "transformers_version"}


def fingerprint_checkpoint(vllm_config: Any, release: str) -> str:
    """Return a hex SHA-256 of the vision weights, the settings that affect their output and the vLLM `release`.

    Raises `Unhashable` if the weights are not available as local safetensors files, or a setting is unsupported.
    """
    model, load = vllm_config.model_config, vllm_config.load_config
    load_format = str(getattr(load.load_format, "value", load.load_format))
    if load_format not in ("auto", "hf", "safetensors"):
        raise Unhashable(f"its weights are loaded as {load_format}")
    if getattr(model, "model_weights", None):
        raise Unhashable("its weights are loaded from outside the model's directory")
    folders = _find_checkpoint(model, load)
    files = sorted(folders[-1].glob("*.safetensors"))
    if not files:
        raise Unhashable(f"{model.model} has no safetensors files")
    hasher = hashlib.sha256(hash_value([release, _describe_settings(model, folders)], reduce=_describe_config))
    for file in files:
        data = np.memmap(file, np.uint8, "r")
        for name, tensor in sorted(parse_header(data.data).tensors.items()):
            if _VISION_WEIGHTS.search(name) or not _LANGUAGE_WEIGHTS.search(name):
                hasher.update(hash_value([name, tensor.dtype, list(tensor.shape), data[tensor.start : tensor.end]]))
    return hasher.hexdigest()


def _describe_settings(model: Any, folders: list[Path]) -> object:
    """Return everything besides the weights that determines the output of the vision tower."""
    settings = {name: getattr(model, name, None) for name in _MODEL_SETTINGS}
    multimodal = getattr(getattr(model, "multimodal_config", None), "__dict__", {})
    multimodal = {name: value for name, value in multimodal.items() if not _CAPACITY_SETTINGS.fullmatch(name)}
    if scales := multimodal.get("mm_encoder_fp8_scale_path"):
        multimodal["mm_encoder_fp8_scale_path"] = Path(scales).read_bytes()
    files = {}
    for folder in folders:
        files.update({path.name: path.read_bytes() for pattern in _SETTINGS_FILES for path in folder.glob(pattern)})
    return sort_keys([model.hf_config, settings, multimodal, files])


def _describe_config(value: Any) -> object:
    """Describe a transformers configuration for the hasher."""
    return sort_keys(_drop_provenance(value.to_dict())) if isinstance(value, PretrainedConfig) else NotImplemented


def _drop_provenance(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {name: _drop_provenance(inner) for name, inner in value.items() if name not in _PROVENANCE_KEYS}


def _find_checkpoint(model: Any, load: Any) -> list[Path]:
    """Return the directories of the model's files, ending with that of its weights. Raises `Unhashable` without it.

    With `--download-dir`, vLLM stores only the weights there. The settings and code stay in the Hugging Face cache.
    """
    if (folder := Path(model.model)).is_dir():
        return [folder]
    if os.environ.get("VLLM_USE_MODELSCOPE", "").strip().lower() in ("1", "true"):
        raise Unhashable(f"{model.model} comes from ModelScope; give vLLM the model's directory instead")
    try:  # vLLM has already downloaded the model.
        weights = find_snapshot(model.model, model.revision, load.download_dir)
    except ValueError:
        weights = None
    if weights is None:
        raise Unhashable(
            f"the files of {model.model} were not found in {load.download_dir or 'the Hugging Face cache'}; "
            "give vLLM the model's directory instead"
        )
    settings = find_snapshot(model.model, weights.name)
    return [weights] if settings is None or settings == weights else [settings, weights]
