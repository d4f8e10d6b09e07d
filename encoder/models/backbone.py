"""Runs any vision backbone with the model code and image processor of transformers or timm."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file
from torch import Tensor, nn

from ...protocol.errors import InvalidValue
from ..description import Description
from ..hub.model import Model, is_timm_config
from ..images.preprocessing import Preprocessing, convert_sizes
from ..images.processor_config import read_model_settings
from ..native.checkpoint import DEFAULTS, read_config, read_layout
from ..native.heads import choose_classifier_pooling
from ..runtimes import Array, require_extra
from ..spec import POOLED_SUFFIX
from ..unsupported import EXPORT_ADVICE, check_torch_could_run
from .misreadings import TOWER_FIRST, misleads_transformers
from .pretrained import JOINT_MODULES, load_model, load_processor
from .torch_encoder import ModuleEncoder, check_finite_weights
from .variants import check_aspect_ratio, choose_backbone_decoding, hash_variant, list_backbone_files

_Transform = Callable[[Image.Image], Array]
"""Maps an RGB image to pixels (3, height, width)."""


class BackboneEncoder(ModuleEncoder):
    """An encoder whose library also prepares the pixels."""

    def __init__(
        self, description: Description, preprocessing: Preprocessing, tower: _TransformersTower | _TimmTower
    ) -> None:
        super().__init__(description, preprocessing, tower)
        self.runtime = tower.runtime
        self._transform: _Transform = tower.transform

    def prepare_pixels(self, image: Image.Image) -> Array:
        check_aspect_ratio(image)
        return self._transform(image)


def load(model: Model, *, is_pooled: bool = False) -> BackboneEncoder:
    """Load a backbone whose features are its last hidden state, or its pooled output as a single token.

    Raises `InvalidValue` unless the model maps every image deterministically to features of one shape.
    """
    config = read_config(model.directory)
    named = config.get("transformers_weights")
    if named and named not in ("model.safetensors.index.json", *(path.name for path in list_backbone_files(model))):
        raise InvalidValue(f"its config.json has transformers_weights {named!a}, expected a safetensors file beside it")
    tower_type = _TimmTower if is_timm_config(config) else _TransformersTower
    try:
        tower = tower_type(model.directory, is_pooled).eval()
        check_finite_weights(tower)
        (height, width), shape = _probe_shapes(tower)
    except Exception as error:  # Both libraries raise arbitrary exceptions for files and models they cannot use.
        check_torch_could_run(config)
        if isinstance(error, InvalidValue):
            raise
        cause = f"{type(error).__name__}: {error}"
        if "auto_map" in config and config.get("model_type") not in transformers.CONFIG_MAPPING:
            cause = f"it needs custom code, which is never run. Instead, {EXPORT_ADVICE}"
        raise InvalidValue(f"cannot run {model.name} as an image encoder: {cause}") from error
    decoding = choose_backbone_decoding(height, width)
    if is_pooled and model.is_known_vit:  # The native runtime shares this identity.
        digests = hash_variant(model, POOLED_SUFFIX)
    else:
        digests = model.hash_files(list_backbone_files(model))
        if model.is_known_vit and misleads_transformers(model.directory, ""):
            digests.append(TOWER_FIRST)
    return BackboneEncoder(
        model.describe(digests, decoding, shape, POOLED_SUFFIX if is_pooled else ""), decoding, tower
    )


def _probe_shapes(tower: _TransformersTower | _TimmTower) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the input's (height, width) and the features' (tokens, dim), after checking that they are cacheable."""
    wide, tall = (
        tower.transform(Image.radial_gradient("L").resize(size).convert("RGB")) for size in [(96, 64), (48, 80)]
    )
    if wide.shape != tall.shape:
        raise InvalidValue("its image processor keeps the aspect ratio: give it a fixed height and width")
    with torch.inference_mode():
        first, second = (tower(torch.from_numpy(wide[None])) for _ in range(2))
    if not torch.allclose(first, second, rtol=1e-4, atol=1e-5):
        raise InvalidValue("it gives different features for the same image, so they cannot be cached")
    _, height, width = wide.shape
    _, tokens, dim = first.shape
    return (height, width), (tokens, dim)


class _TransformersTower(nn.Module):
    runtime = "transformers float32"

    def __init__(self, directory: Path, is_pooled: bool) -> None:
        super().__init__()
        sizes = {}
        with suppress(InvalidValue):  # transformers also reads some files that are not strictly JSON.
            sizes = convert_sizes(read_model_settings(directory))
        # Pillow's backend gives the same pixels whether or not a device has torchvision.
        self._processor = load_processor(directory, use_fast=False, **sizes)
        model, random = load_model(directory)
        self.model: Any = getattr(model, "vision_model", model)
        self._pooling = None
        config = read_config(directory)
        if is_pooled and config.get("model_type") in DEFAULTS:
            self._pooling = choose_classifier_pooling(config, read_layout(directory).tensors)
        has_pooler = is_pooled and self._pooling is None
        self._output = "pooler_output" if has_pooler else "last_hidden_state"
        # Classifiers have no pooler or text tower.
        unused = JOINT_MODULES if has_pooler else (*JOINT_MODULES, "pooler.", "vision_model.head.")
        if used := [name for name in random if not name.startswith(unused)]:
            raise InvalidValue(f"its weights lack {len(used)} tensors, such as {used[0]}")

    def transform(self, image: Image.Image) -> Array:
        return np.asarray(self._processor(images=image, return_tensors="pt")["pixel_values"][0].numpy(), np.float32)

    def forward(self, pixels: Tensor) -> Tensor:
        if (output := self.model(pixel_values=pixels).get(self._output)) is None:
            raise InvalidValue(f"the model has no {self._output}")
        if self._pooling == "class token":
            output = output[:, 0]
        elif self._pooling == "mean":
            output = output.mean(dim=1)
        return _to_tokens(output.flatten(1) if self._output == "pooler_output" else output)


class _TimmTower(nn.Module):
    runtime = "timm float32"

    def __init__(self, directory: Path, is_pooled: bool) -> None:
        super().__init__()
        with require_extra("timm"):
            import timm
        config = read_config(directory)
        if ":" in config["architecture"] or not timm.is_model(config["architecture"]):
            raise InvalidValue(f"timm {timm.__version__} has no architecture {config['architecture']!a}")
        # Passing `pretrained` and `checkpoint_path` keeps `model_args` from making timm open other files.
        self.model: Any = timm.create_model(
            config["architecture"],
            pretrained=False,
            checkpoint_path="",
            pretrained_cfg=config["pretrained_cfg"],
            **{"num_classes": config.get("num_classes"), **config.get("model_args", {})},
        )
        self.model.load_state_dict(load_file(directory / "model.safetensors"))
        self._processor = timm.data.create_transform(**timm.data.resolve_model_data_config(self.model))
        self._is_pooled = is_pooled

    def transform(self, image: Image.Image) -> Array:
        return np.asarray(self._processor(image).numpy(), np.float32)

    def forward(self, pixels: Tensor) -> Tensor:
        output = self.model.forward_features(pixels)
        if self._is_pooled:
            output = self.model.forward_head(output, pre_logits=True)
        elif output.ndim == 4 and output.shape[1] != self.model.num_features == output.shape[3]:  # Channels last: Swin.
            output = output.flatten(1, 2)
        return _to_tokens(output)


def _to_tokens(output: Tensor) -> Tensor:
    """Convert a grid (batch, dim, rows, columns) or a vector (batch, dim) to (batch, tokens, dim), row by row."""
    if output.ndim == 4:
        return output.flatten(2).transpose(1, 2)
    return output[:, None] if output.ndim == 2 else output
