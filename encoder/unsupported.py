"""Separates a model that needs transformers from one that is damaged, or that transformers could not run either."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ..protocol.errors import InvalidValue

EXPORT_ADVICE = "export the model with one RGB input of a fixed size, and run it as onnx:FILE"
CACHED_ADVICE = "load it in your own program, and pass it to edgecache.cached(model)"


class UnsupportedSetting(InvalidValue):
    """A model or its image processor has a setting that our own code does not implement, but transformers may."""

    def __init__(self, message: str, extra: str = "hf") -> None:
        super().__init__(message)
        self.extra = extra


class UnsupportedPreprocessing(UnsupportedSetting):
    """Only transformers' own image processor can prepare the pixels, and `?output=projected` never runs it."""


def check_has_rgb_input(config: Mapping[str, Any]) -> None:
    channels = config.get("num_channels")
    if channels not in (None, 3):
        raise InvalidValue(f"its config.json has num_channels {channels!a:.40}, but images have 3: {EXPORT_ADVICE}")


def check_is_not_vlm(config: Mapping[str, Any]) -> None:
    """Raise `InvalidValue` if the `config.json` of a refused model is that of a vision-language model."""
    family = str(config.get("model_type"))
    if "blip" in family:  # Their towers take only pixels, so `hf:` runs them.
        return
    has_image_token = "image_token_id" in config or "image_token_index" in config
    is_generative = re.search("ForConditionalGeneration|ForCausalLM", str(config.get("architectures"))) is not None
    has_tower = any(re.search("vision|visual|img_", name) for name in config)
    if has_image_token or (is_generative and has_tower):
        raise InvalidValue(
            f"a vision-language model of type {family!a}, but a node runs only SmolVLM and Idefics3 in this format. "
            f"Run its GGUF files as 'gguf:MODEL.gguf?mmproj=FILE', or {CACHED_ADVICE}"
        )


def check_torch_could_run(config: Mapping[str, Any]) -> None:
    """Raise `InvalidValue` if the `config.json` of a refused model shows that installing torch would not help."""
    check_has_rgb_input(config)
    check_is_not_vlm(config)
    family = str(config.get("model_type"))
    if family in ("siglip2", "siglip2_vision_model"):
        raise InvalidValue(
            "a NaFlex model (type 'siglip2') has no fixed image size: use a SigLIP 2 of fixed resolution, "
            f"such as siglip2-base, or {EXPORT_ADVICE}"
        )
    if family == "vision-encoder-decoder":
        raise InvalidValue(f"a model of type {family!a} generates text: save only model.encoder with save_pretrained")
    if family == "vit_mae":
        raise InvalidValue(
            "a ViT-MAE gives different features for the same image: "
            "load it as a ViTModel with add_pooling_layer=False, and save that"
        )
    if "num_frames" in config:
        raise InvalidValue(f"a model of type {family!a} reads videos: {EXPORT_ADVICE}")
