"""Loads a Hugging Face safetensors checkpoint into `VisionTransformer`.

A table for each model family maps transformers' tensor names to ours. Loading is strict: both unexpected and missing
vision tower tensors are errors, because either indicates a different architecture.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from ...protocol.errors import InvalidValue
from .torch_encoder import check_finite_weights
from .vit import ACTIVATIONS, SWIGLU, VisionTransformer, VitShape

# Maps transformers' tensor names within a block to ours. `q`, `k` and `v` are later fused into one tensor.
_VIT_BLOCK = {
    "layernorm_before": "attention_norm",
    "attention.attention.query": "q",
    "attention.attention.key": "k",
    "attention.attention.value": "v",
    "attention.output.dense": "attention.out",
    "layernorm_after": "mlp_norm",
    "intermediate.dense": "mlp.0",
    "output.dense": "mlp.2",
}
_DINO_BLOCK = {
    "norm1": "attention_norm",
    "attention.attention.query": "q",
    "attention.attention.key": "k",
    "attention.attention.value": "v",
    "attention.output.dense": "attention.out",
    "layer_scale1.lambda1": "attention_scale.scale",
    "norm2": "mlp_norm",
    "mlp.fc1": "mlp.0",
    "mlp.fc2": "mlp.2",
    "mlp.weights_in": "mlp.gate_and_value",
    "mlp.weights_out": "mlp.out",
    "layer_scale2.lambda1": "mlp_scale.scale",
}
_CLIP_BLOCK = {
    "layer_norm1": "attention_norm",
    "self_attn.q_proj": "q",
    "self_attn.k_proj": "k",
    "self_attn.v_proj": "v",
    "self_attn.out_proj": "attention.out",
    "layer_norm2": "mlp_norm",
    "mlp.fc1": "mlp.0",
    "mlp.fc2": "mlp.2",
}
_VIT_REST = {
    "embeddings.patch_embeddings.projection": "stem",
    "embeddings.cls_token": "class_token",
    "embeddings.distillation_token": "distillation_token",
    "embeddings.register_tokens": "registers",
    "embeddings.position_embeddings": "positions",
    "layernorm": "norm",
}
_CLIP_REST = {
    "embeddings.patch_embedding": "stem",
    "embeddings.class_embedding": "class_token",
    "embeddings.position_embedding.weight": "positions",
    "pre_layrnorm": "first_norm",  # The misspelling comes from transformers.
    "post_layernorm": "norm",
}
# Tensors that do not affect `last_hidden_state`: classifiers, poolers, the text tower and training-only weights.
_IGNORED_TENSORS = re.compile(
    r"classifier|cls_classifier|distillation_classifier|pooler\.|head\.|decoder\.|embeddings\.(mask_token|position_ids)"
    r"|text_model\.|text_projection|visual_projection|logit_(scale|bias)"
)
_LAYER = re.compile(r"encoder\.layers?\.(\d+)\.(.+)")
_PREFIXES = ("vision_model.", "vit.", "deit.", "dinov2_with_registers.", "dinov2.")

_FAMILIES: dict[str, tuple[dict[str, str], dict[str, str]]] = {
    "vit": (_VIT_BLOCK, _VIT_REST),
    "deit": (_VIT_BLOCK, _VIT_REST),
    "dinov2": (_DINO_BLOCK, _VIT_REST),
    "dinov2_with_registers": (_DINO_BLOCK, _VIT_REST),
    "clip": (_CLIP_BLOCK, _CLIP_REST),
    "clip_vision_model": (_CLIP_BLOCK, _CLIP_REST),
    "siglip": (_CLIP_BLOCK, _CLIP_REST),
    "siglip_vision_model": (_CLIP_BLOCK, _CLIP_REST),
}
# These mirror the defaults of transformers' configuration classes. A test keeps them in sync.
_BASE_DEFAULTS: dict[str, Any] = {
    "hidden_size": 768,
    "image_size": 224,
    "patch_size": 16,
    "num_hidden_layers": 12,
    "num_attention_heads": 12,
    "intermediate_size": 3072,
    "hidden_act": "gelu",
    "layer_norm_eps": 1e-12,
    "qkv_bias": True,
}
_DINO = {"layer_norm_eps": 1e-6, "mlp_ratio": 4, "use_swiglu_ffn": False}
_CLIP = {"patch_size": 32, "hidden_act": "quick_gelu", "layer_norm_eps": 1e-5}
_SIGLIP = {"hidden_act": "gelu_pytorch_tanh", "layer_norm_eps": 1e-6}
DEFAULTS: dict[str, dict[str, Any]] = {
    "vit": _BASE_DEFAULTS,
    "deit": _BASE_DEFAULTS,
    "dinov2": _BASE_DEFAULTS | _DINO | {"patch_size": 14},
    "dinov2_with_registers": _BASE_DEFAULTS | _DINO | {"num_register_tokens": 4},
    "clip": _BASE_DEFAULTS | _CLIP,
    "clip_vision_model": _BASE_DEFAULTS | _CLIP,
    "siglip": _BASE_DEFAULTS | _SIGLIP,
    "siglip_vision_model": _BASE_DEFAULTS | _SIGLIP,
}
"""The default value of each supported config.json field, by model family."""
_ACTIVATIONS = {
    "gelu": "gelu",
    "quick_gelu": "quick_gelu",
    "gelu_pytorch_tanh": "gelu_tanh",
    "gelu_new": "gelu_tanh",
}
_LISTED_NAMES_MAX = 5  # Tensor names listed in one error message.
_UNSHARDED_FILE = "model.safetensors"
_INDEX = "model.safetensors.index.json"  # Maps tensor names to shards.
# Larger than any real model. Prevents a config.json from exhausting memory.
_SIZES_MAX = {"hidden_size": 16_384, "image_size": 8192, "patch_size": 8192, "num_hidden_layers": 512}


def load(directory: Path) -> VisionTransformer:
    """Load the vision tower saved in `directory` as a float32 model in evaluation mode.

    The model outputs transformers' `last_hidden_state`, including the class token. Raises `InvalidValue` if the
    checkpoint is unreadable, unsupported or inconsistent with its configuration.
    """
    try:
        config = read_config(directory)
        family, shape = detect_family(config), parse_shape(config)
        tensors = _read_tensors(find_weight_files(directory))
    except InvalidValue:
        raise
    except (OSError, msgspec.MsgspecError, SafetensorError, TypeError, ValueError, LookupError) as error:
        raise InvalidValue(f"{directory.name}: {type(error).__name__}: {error}") from error
    try:
        weights = _convert_state_dict(tensors, family, shape)
    except RuntimeError as error:  # torch raises this for incompatible shapes.
        raise InvalidValue(f"invalid tensor shapes for a {family} model: {error}") from error
    model = VisionTransformer(shape)
    _load_weights(model, weights)
    check_finite_weights(model)
    return model.eval()


def read_config(directory: Path) -> dict[str, Any]:
    """Return the parsed `config.json` in `directory`. Raises `InvalidValue` if it cannot be read."""
    try:
        return msgspec.json.decode((directory / "config.json").read_bytes(), type=dict[str, Any])
    except (OSError, msgspec.MsgspecError) as error:
        raise InvalidValue(f"{directory.name}: config.json cannot be read: {error}") from error


def detect_family(config: Mapping[str, Any]) -> str:
    """Return the model family of a `config.json`, such as "clip". Raises `InvalidValue` if it is unsupported."""
    family = str(config.get("model_type", config.get("architecture")))  # timm uses "architecture".
    if family not in _FAMILIES:
        raise InvalidValue(
            f"a model of type {family!a}, expected one of {', '.join(_FAMILIES)}: "
            "any other model runs as onnx:FILE after exporting it"
        )
    return family


def parse_shape(config: Mapping[str, Any]) -> VitShape:
    """Return the architecture described by a `config.json`. Raises `InvalidValue` if it is invalid or unsupported."""
    family = detect_family(config)
    vision = DEFAULTS[family] | _extract_vision_config(config)
    is_clip, is_siglip, is_dino = (family.startswith(name) for name in ("clip", "siglip", "dinov2"))
    dim, side, patch, depth = (vision[name] for name in _SIZES_MAX)
    for name, maximum in _SIZES_MAX.items():
        if not isinstance(vision[name], int) or not 1 <= vision[name] <= maximum:
            raise InvalidValue(f"{name} {vision[name]!r}, expected an integer from 1 to {maximum}")
    heads = int(vision["num_attention_heads"])
    if heads < 1 or dim % heads or side < patch:
        raise InvalidValue(f"dim {dim} must be divisible by {heads} heads, and side {side} at least patch size {patch}")
    activation = str(vision["hidden_act"])
    width = int(vision["intermediate_size"])
    if is_dino:
        width = int(dim * vision["mlp_ratio"])
        if vision["use_swiglu_ffn"]:
            activation, width = SWIGLU, (int(width * 2 / 3) + 7) // 8 * 8
    if not 1 <= width <= 8 * _SIZES_MAX["hidden_size"]:
        raise InvalidValue(f"MLP width {width}, expected 1 to {8 * _SIZES_MAX['hidden_size']}")
    if activation != SWIGLU:
        if activation not in _ACTIVATIONS:
            raise InvalidValue(f"activation {activation!a}, expected one of {', '.join(_ACTIVATIONS)}")
        activation = _ACTIVATIONS[activation]
    assert activation in ACTIVATIONS or activation == SWIGLU
    return VitShape(
        image_side=side,
        stem=(),
        patch_side=patch,
        dim=dim,
        depth=depth,
        heads=heads,
        classes=0,
        mlp_dim=width,
        class_tokens=0 if is_siglip else 2 if family == "deit" else 1,
        registers=int(vision["num_register_tokens"]) if family == "dinov2_with_registers" else 0,
        activation=activation,
        norm_eps=float(vision["layer_norm_eps"]),
        is_patch_biased=not is_clip,
        is_qkv_biased=bool(vision["qkv_bias"]),
        norms_first=is_clip,
        norms_last=not is_clip,
        scales_layers=is_dino,
        antialiases_position=family == "dinov2_with_registers",
    )


def _extract_vision_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the vision tower's section of a `config.json`, or all of it for a vision-only model."""
    # CLIP configurations from 2022 have this key, with or without `vision_config`.
    legacy = config.get("vision_config_dict")
    if "vision_config" not in config and legacy is None:
        return dict(config)
    vision = dict(config.get("vision_config") or {})
    if legacy is None:
        return vision
    defaults = DEFAULTS[config["model_type"]]
    merged: dict[str, Any] = defaults | legacy
    if differing := [name for name in defaults if vision.get(name, merged[name]) != merged[name]]:
        raise InvalidValue(
            f"vision_config and vision_config_dict differ in {_format_names(differing)}: remove the wrong one"
        )
    return merged | vision


def find_weight_files(directory: Path) -> list[Path]:
    """Return the safetensors files that determine the model's features, sorted by name.

    Copies intended for other libraries are excluded. For example, LAION's CLIP models ship their weights a second time
    under OpenCLIP's tensor names.
    """
    files = sorted(directory.glob("*.safetensors"))
    own = {_UNSHARDED_FILE} if (directory / _UNSHARDED_FILE).exists() else set(_read_shard_index(directory).values())
    if not any(path.name in own for path in files):
        return files
    family = detect_family(read_config(directory))
    return [path for path in files if path.name in own or _is_adapter(path) or _names_are_known(path, family)]


def find_missing_shards(directory: Path) -> list[str]:
    """Return the vision tower shards that the checkpoint's index lists but `directory` lacks."""
    if (directory / _UNSHARDED_FILE).exists():
        return []
    shards = {name: file for name, file in _read_shard_index(directory).items() if not (directory / file).exists()}
    if shards:  # The shards may have been merged into another file.
        present = {name for path in directory.glob("*.safetensors") for name in _read_tensor_names(path)}
        shards = {name: file for name, file in shards.items() if name not in present}
    return sorted({file for name, file in shards.items() if not _IGNORED_TENSORS.match(_strip_prefix(name))})


def _read_shard_index(directory: Path) -> dict[str, str]:
    """Return the mapping from tensor name to shard file, or an empty one if there is no readable index."""
    try:
        index = msgspec.json.decode((directory / _INDEX).read_bytes(), type=dict[str, Any])
        return msgspec.convert(index["weight_map"], dict[str, str])
    # Loading works without the index and reports any missing tensor.
    except (OSError, msgspec.MsgspecError, LookupError):
        return {}


def _is_adapter(path: Path) -> bool:
    """Return whether the file is a PEFT adapter. Ignoring an adapter would produce the wrong features."""
    return path.name.startswith("adapter_")


def _names_are_known(path: Path, family: str) -> bool:
    """Return whether every tensor in the file has a name that transformers uses for `family`."""
    names = map(_strip_prefix, _read_tensor_names(path))
    return all(_IGNORED_TENSORS.match(name) or _translate_name(name, family) for name in names)


def _read_tensor_names(path: Path) -> list[str]:
    try:
        with safe_open(path, framework="pt") as file:
            return list(file.keys())
    except (OSError, SafetensorError) as error:
        raise InvalidValue(f"{path.name} cannot be read: {error}") from error


def _strip_prefix(name: str) -> str:
    """Remove the parent model's prefix, such as `vision_model.`, from a tensor name."""
    for prefix in _PREFIXES:
        name = name.removeprefix(prefix)
    return name


def _read_tensors(files: Iterable[Path]) -> dict[str, Tensor]:
    """Read the vision tower's tensors as float32, keyed by their unprefixed names."""
    tensors: dict[str, Tensor] = {}
    for path in files:
        with safe_open(path, framework="pt") as file:
            for name in file.keys():  # noqa: SIM118 (not a dict)
                if not _IGNORED_TENSORS.match(short := _strip_prefix(name)):
                    tensors[short] = file.get_tensor(name).to(torch.float32)
    return tensors


def _convert_state_dict(tensors: Mapping[str, Tensor], family: str, shape: VitShape) -> dict[str, Tensor]:
    """Convert transformers' tensors to a `VisionTransformer` state dict. Raises `InvalidValue` for unknown names."""
    named: dict[str, Tensor] = {}
    unknown: list[str] = []
    for name, tensor in tensors.items():
        if (key := _translate_name(name, family)) is None:
            unknown.append(name)
        else:
            named[key] = tensor
    if unknown:
        raise InvalidValue(f"unexpected tensors for {family}: {_format_names(unknown)}")
    if family.startswith("clip"):  # CLIP's last hidden state precedes the final norm, so drop that norm.
        for part in ("weight", "bias"):
            named.pop(f"norm.{part}", None)
    _pack_attention(named, shape.depth)
    _unpack_positions(named, shape)
    return named


def _translate_name(name: str, family: str) -> str | None:
    """Return our name for a transformers tensor, or None if `family` has no such tensor."""
    block_names, rest_names = _FAMILIES[family]
    if (layer := _LAYER.fullmatch(name)) is None:
        return _look_up_name(name, rest_names)
    found = _look_up_name(layer[2], block_names)
    return None if found is None else f"blocks.{layer[1]}.{found}"


def _look_up_name(name: str, names: Mapping[str, str]) -> str | None:
    """Translate `name` through the table `names`, preserving a weight or bias suffix. Return None if it is absent."""
    if name in names:
        return names[name]
    module, _, part = name.rpartition(".")
    return f"{names[module]}.{part}" if module in names and part in ("weight", "bias") else None


def _pack_attention(named: dict[str, Tensor], depth: int) -> None:
    """Fuse each block's query, key and value tensors into one, in place."""
    for index in range(depth):
        for part in ("weight", "bias"):
            names = [f"blocks.{index}.{which}.{part}" for which in "qkv"]
            if all(name in named for name in names):
                packed = torch.cat([named.pop(name) for name in names])
                named[f"blocks.{index}.attention.query_key_value.{part}"] = packed


def _unpack_positions(named: dict[str, Tensor], shape: VitShape) -> None:
    """Reshape the learned tokens and split the position embeddings into class and grid parts, in place."""
    if "registers" in named:
        named["registers"] = named["registers"].reshape(1, -1, shape.dim)
    learned = [named.pop(name).reshape(1, 1, -1) for name in ("class_token", "distillation_token") if name in named]
    if learned:
        named["class_tokens"] = torch.cat(learned, dim=1)
    if "positions" in named:
        positions = named.pop("positions").reshape(1, -1, shape.dim)  # (1, class tokens + grid, dim)
        if positions.shape[1] != shape.class_tokens + shape.grid_side**2:
            raise InvalidValue(
                f"{positions.shape[1]} positions, expected {shape.class_tokens} and {shape.grid_side} × "
                f"{shape.grid_side} for image size {shape.image_side} and patch size {shape.patch_side}"
            )
        if shape.class_tokens:
            named["class_position"] = positions[:, : shape.class_tokens]
        grid = positions[:, shape.class_tokens :].transpose(1, 2)
        named["position"] = grid.reshape(1, shape.dim, shape.grid_side, shape.grid_side)


def _load_weights(model: VisionTransformer, weights: Mapping[str, Tensor]) -> None:
    """Load `weights` into `model`. Raises `InvalidValue` if a tensor is missing, unexpected or of the wrong shape."""
    own = model.state_dict()
    missing, extra = sorted(own.keys() - weights.keys()), sorted(weights.keys() - own.keys())
    if missing:
        raise InvalidValue(f"its weights lack {_format_names(missing)}")
    if extra:
        raise InvalidValue(f"its weights have {_format_names(extra)}, which its config.json does not account for")
    for name, weight in weights.items():
        if weight.shape != own[name].shape:
            raise InvalidValue(f"{name} of shape {tuple(weight.shape)}, expected {tuple(own[name].shape)}")
    model.load_state_dict(dict(weights))


def _format_names(names: list[str]) -> str:
    """Join the first few names for an error message, followed by a count of the rest."""
    more = f" and {len(names) - _LISTED_NAMES_MAX} more" if len(names) > _LISTED_NAMES_MAX else ""
    return ", ".join(names[:_LISTED_NAMES_MAX]) + more
