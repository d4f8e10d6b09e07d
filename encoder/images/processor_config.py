"""Reads the settings of a Hugging Face image processor as transformers does, without importing it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from ..file_access import convert_whole_floats, read_json
from ..unsupported import UnsupportedSetting
from .preprocessing import BICUBIC, BILINEAR, Preprocessing, parse_preprocessing

PREPROCESSOR_CONFIG = "preprocessor_config.json"
PROCESSOR_CONFIG = "processor_config.json"  # Newer releases of transformers nest the settings in this file.

_BASE: dict[str, Any] = {"resample": BICUBIC, "image_mean": (0.5, 0.5, 0.5), "image_std": (0.5, 0.5, 0.5)}
_SQUARE = _BASE | {"size": {"height": 224, "width": 224}, "default_to_square": True}
_SHORTEST_EDGE = _BASE | {"size": {"shortest_edge": 224}, "default_to_square": False}
_CROP = {"do_center_crop": True, "crop_size": 224}
_CLIP_COLORS = {"image_mean": (0.48145466, 0.4578275, 0.40821073), "image_std": (0.26862954, 0.26130258, 0.27577711)}
_MOBILENET = _SHORTEST_EDGE | _CROP | {"size": {"shortest_edge": 256}, "resample": BILINEAR}
CLASS_DEFAULTS: dict[str, dict[str, Any]] = {
    "Beit": _SQUARE | {"crop_size": 224},
    "Bit": _SHORTEST_EDGE | _CROP | _CLIP_COLORS,
    "CLIP": _SHORTEST_EDGE | _CROP | _CLIP_COLORS,
    "ConvNext": _SHORTEST_EDGE | {"size": {"shortest_edge": 384}},
    "DeiT": _SQUARE | _CROP | {"size": {"height": 256, "width": 256}},
    "MobileNetV1": _MOBILENET,
    "MobileNetV2": _MOBILENET,
    "Siglip": _SQUARE | {"default_to_square": False},
    "ViT": _SQUARE | {"resample": BILINEAR},
}
"""What each of transformers' processor classes assumes if its file omits it. A test keeps these in sync."""
_CLASS_BY_MODEL_TYPE = {"vit": "ViT", "deit": "DeiT", "dinov2": "Bit", "clip": "CLIP", "siglip": "Siglip"}
_CLASS_SUFFIX = re.compile(r"(ImageProcessor(Fast|Pil)?|FeatureExtractor)$")


def read_preprocessing(directory: Path) -> Preprocessing:
    """Return the preprocessing of the model in `directory`. Raises `UnsupportedSetting` or `InvalidValue`."""
    settings = read_model_settings(directory)
    return parse_with_defaults(settings, find_class_name(settings, directory))


def read_model_settings(directory: Path) -> dict[str, Any]:
    """Return the image processor's settings from the file that transformers prefers."""
    settings = read_settings(directory / PROCESSOR_CONFIG)
    if settings is None:
        settings = read_settings(directory / PREPROCESSOR_CONFIG) or {}
    return settings


def read_settings(path: Path) -> dict[str, Any] | None:
    """Return the image processor's settings in a file of either layout, or None if it is missing or has none."""
    if not path.is_file():
        return None
    content = read_json(path, dict[str, Any])
    settings = content.get("image_processor") if path.name == PROCESSOR_CONFIG else content
    return settings if isinstance(settings, dict) else None


def find_class_name(settings: dict[str, Any], directory: Path) -> str:
    """Return the processor class that `settings` name or that the model in `directory` implies, or else ""."""
    if name := settings.get("image_processor_type") or settings.get("feature_extractor_type"):
        return str(name)
    if not (directory / "config.json").is_file():
        return ""
    config = read_json(directory / "config.json", dict[str, Any])
    return str(config.get("image_processor_type") or _CLASS_BY_MODEL_TYPE.get(str(config.get("model_type")), ""))


def name_known_class(class_name: str) -> str | None:
    """Return what transformers now calls one of the processors in `CLASS_DEFAULTS`, or None for any other."""
    kind = _CLASS_SUFFIX.sub("", class_name)
    return f"{kind}ImageProcessor" if kind in CLASS_DEFAULTS else None


def parse_with_defaults(settings: dict[str, Any], class_name: str) -> Preprocessing:
    """Like `parse_preprocessing`, for a file that may omit what its class supplies. A null overrides a default."""
    kind = _CLASS_SUFFIX.sub("", class_name)
    if kind not in CLASS_DEFAULTS:
        known = ", ".join(CLASS_DEFAULTS)
        raise UnsupportedSetting(f"image_processor_type {class_name!a}, expected the processor of {known}")
    if settings.get("use_square_size"):
        raise UnsupportedSetting("its image processor has use_square_size, which edgecache does not support")
    if kind == "ConvNext" and settings.get("do_center_crop"):
        raise UnsupportedSetting("its image processor has do_center_crop, which would crop a second time")
    complete = CLASS_DEFAULTS[kind] | settings | {"image_processor_type": kind}
    side = convert_whole_floats(complete["size"])
    if isinstance(side, int):
        complete["size"] = {"height": side, "width": side} if complete["default_to_square"] else {"shortest_edge": side}
    return parse_preprocessing(complete)
