"""Loads a model and its image processor with transformers, from the same tensors and settings as our own reader."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import transformers
from safetensors import safe_open

from ..images.preprocessing import convert_sizes
from ..images.processor_config import PREPROCESSOR_CONFIG, find_class_name, name_known_class, read_model_settings
from ..native import checkpoint
from ..native.layout import COMPILED, Layout, list_usual_prefixes
from ..native.tensor_names import translate_name

JOINT_MODULES = ("text_model.", "text_projection.", "visual_projection.", "logit_scale", "logit_bias")


def load_model(directory: Path, class_name: str = "") -> tuple[Any, list[str]]:
    """Return the model in float32, and the names of the weights that transformers has initialized at random.

    `class_name` defaults to the choice of `AutoModel`. transformers raises arbitrary exceptions for unusable files.
    """
    _silence()
    model_class = getattr(transformers, class_name or "AutoModel")
    source: Path | None = directory
    options: dict[str, Any] = {"dtype": torch.float32, "output_loading_info": True}
    settings = checkpoint.read_config(directory)
    if str(settings.get("model_type")) in checkpoint.DEFAULTS and not checkpoint.names_another_file(directory):
        config_class = transformers.CONFIG_MAPPING[settings["model_type"]]
        if not class_name:
            model_class = transformers.MODEL_MAPPING[config_class]
        options["config"] = config_class.from_dict(settings)
        layout = checkpoint.read_layout(directory)
        if not _is_plain(layout):
            source = None
            options["state_dict"] = _read_state(layout)
    model, loading = model_class.from_pretrained(source, use_safetensors=True, trust_remote_code=False, **options)
    return model, sorted(map(str, [*loading["missing_keys"], *loading["mismatched_keys"]]))


def _is_plain(layout: Layout) -> bool:
    """Return whether transformers finds the tower by itself, and cannot mistake a head's tensor for the tower's."""
    if layout.prefix not in list_usual_prefixes(layout.family) or layout.inside.keys() & layout.beside.keys():
        return False
    if any(COMPILED in name for name in layout.stored_names.values()):
        return False
    return not any(translate_name(name, layout.family) for name in layout.beside)


def _read_state(layout: Layout) -> dict[str, torch.Tensor]:
    """Return the tensors of the tower and of the standard heads, under the names that transformers expects."""
    prefix = list_usual_prefixes(layout.family)[0]
    provided = {translate_name(name, layout.family) or name for name in layout.inside}
    state = {}
    for name, tensor in layout.tensors.items():
        if name not in layout.inside and translate_name(name, layout.family) in provided:
            continue
        key = name if name.startswith(JOINT_MODULES) else prefix + name
        with safe_open(tensor.path, framework="pt") as file:
            state[key] = file.get_tensor(layout.stored_names[tensor])
    return state


def load_processor(directory: Path, **options: Any) -> Any:
    """Return the image processor, even if its class has a former name such as `ViTFeatureExtractor`.

    Errors are as for `load_model`.
    """
    _silence()
    try:
        return transformers.AutoImageProcessor.from_pretrained(directory, trust_remote_code=False, **options)
    except Exception:
        settings = read_model_settings(directory)  # This explains a malformed file better.
        name = name_known_class(find_class_name(settings, directory))
        if name is None:
            raise
    corrected = settings | convert_sizes(settings) | {"image_processor_type": name}
    # `AutoImageProcessor` takes the name of the class only from a file.
    with TemporaryDirectory() as scratch:
        Path(scratch, PREPROCESSOR_CONFIG).write_text(json.dumps(corrected))
        return transformers.AutoImageProcessor.from_pretrained(scratch, trust_remote_code=False, **options)


def _silence() -> None:
    transformers.utils.logging.set_verbosity_error()  # type: ignore[no-untyped-call]
    transformers.utils.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
