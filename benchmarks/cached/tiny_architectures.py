"""Builds a tiny random model of any transformers vision-language architecture, and finds inputs that it accepts."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import transformers
from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES as ARCHITECTURES

WIDTH, VOCABULARY = 128, 600
WEIGHTS_MAX = 40_000_000
# The largest value of each configuration key that matches a pattern.
_LIMITS = {
    r"(num_hidden|num|encoder|decoder|num_global|num_decoder)_layers|depth|layers": 2,
    r".*(attention|key_value|num)_heads": 1,
    r".*(hidden_size|intermediate_size|intermediate_size_mlp|embed_dim|ffn_dim|mlp_dim|projection_dim|hidden_dim)"
    r"|d_model|d_ff|.*(input|output)_dim": WIDTH,
    r".*(num|local|routed)_experts": 4,
    r"num_experts_per_tok|moe_k|moe_topk|top_k_experts": 2,
    r"n_group|topk_group": 1,
    r"mm_tokens_per_image|latent_query_num": 16,
    r"vocab_size.*": VOCABULARY,
}
# Corrections to the shrunken configuration, by path. The empty path holds constructor arguments.
_OVERRIDES: dict[str, dict] = {
    "gemma4": {"": {"vision_config": {}}},
    "gemma4_unified": {"": {"vision_config": {}}, "vision_config.output_proj_dims": WIDTH},
    "aria": {"projector_patch_to_query_dict": {64: 8}},
    "fast_vlm": {
        "vision_config.hidden_size": 64,
        "vision_config.model_args": {"layers": [1] * 5, "embed_dims": [32] * 5, "inference_mode": True},
    },
    "florence2": {"vision_config.embed_dim": [32, 32, 64, 64], "vision_config.depths": [1] * 4},
    "gemma3n": {
        "text_config.intermediate_size": WIDTH,
        "text_config.num_kv_shared_layers": 0,
        "text_config.activation_sparsity_pattern": [0.0, 0.0],
        "audio_config.conf_num_hidden_layers": 1,
        "vision_config.hidden_size": 2048,
        "vision_config.model_args": {"channel_multiplier": 0.05},
    },
    **{
        kind: {"image_token_index": 99, "text_config.word_embed_proj_dim": WIDTH} for kind in ("blip-2", "instructblip")
    },
    "janus": {"vq_config.base_channels": 32},
    "llama4": {"vision_config.intermediate_size": 4 * WIDTH},
    "molmo2": {"image_token_id": 99},
    "step3p7": {"text_config.sliding_window": 64},
    **{
        kind: {"text_config.rope_parameters.mrope_section": [16, 24, 24]}
        for kind in ("glm46v", "glm4v", "glm_ocr", "glmga")
    },
    **{kind: {"image_token_id": 99} for kind in ("minicpm_ocr", "minicpmv4_6", "minicpmv4_7")},
    **{kind: {"image_grid_pinpoints": [[112, 112]]} for kind in ("llava_next", "llava_next_video", "llava_onevision")},
    **{kind: {"vision_config.image_size": 128} for kind in ("got_ocr2", "pp_chart2table")},
}


def _shrink(config: dict, ids: dict) -> dict:
    result = {}
    for name, value in config.items():
        if name == "per_layer_config" and value:
            value = {1: _shrink([*value.values()][-1], ids)}
        elif name == "head_dim" and value:
            value = WIDTH if value < WIDTH and "qk_rope_head_dim" not in config else value
        elif isinstance(value, dict) and all(isinstance(key, str) for key in value):
            value = _shrink(value, ids)
        elif type(value) is int and re.search(r"token_(id|index)$", name) and value > 100:
            value = ids.setdefault(value, 100 + len(ids))
        elif type(value) is int:
            value = next(
                (min(value, limit) for pattern, limit in _LIMITS.items() if re.fullmatch(pattern, name)), value
            )
        elif (
            isinstance(value, list | tuple) and value and re.search("layer_types|rope_layers|block_type|_types$", name)
        ):
            value = [value[0], value[-1]]
        elif isinstance(value, list | tuple) and value and re.search("indexes|indices|feature_layer|_layers$", name):
            value = [0, 1][: len(value)]
        result[name] = value
    if type(result.get("patch_size")) is int and type(result.get("image_size")) is int and "window_size" not in result:
        result["image_size"] = 8 * result["patch_size"]
    return result


def build_model(kind: str) -> Any:
    """Shrink the default configuration of the model type `kind`, and return a seeded float32 model."""
    overrides = _OVERRIDES.get(kind, {})
    config = _shrink(transformers.CONFIG_MAPPING[kind](**overrides.get("", {})).to_dict(), {})
    for path, value in overrides.items():
        if path:
            *parents, name = path.split(".")
            section = config
            for step in parents:
                section = section[step]
            section[name] = value
    config = transformers.CONFIG_MAPPING[kind].from_dict(config)
    with torch.device("meta"):
        if (size := getattr(transformers, ARCHITECTURES[kind])(config).num_parameters()) > WEIGHTS_MAX:
            raise ValueError(f"still {size} weights")
    torch.manual_seed(0)
    model = getattr(transformers, ARCHITECTURES[kind])(config).float().eval()
    for weight in model.parameters():
        if weight.numel() and weight.ndim > 1:  # Large enough for images to affect the logits.
            weight.data.normal_(0, weight[0].numel() ** -0.5)
        elif weight.numel() and weight.abs().max() < 1e-6:  # Gates and projections that start at zero.
            weight.data.normal_(0, 0.05)
    return model


def _first(value: Any) -> Any:
    return value[0] if isinstance(value, list | tuple) else value


def _noise(seed: int, *shape: int) -> torch.Tensor:
    return torch.rand(shape, generator=torch.Generator().manual_seed(seed))


def _layouts(model: Any, names: Mapping[str, Any], seeds: Sequence[int]) -> Iterator[dict]:
    """Yield the layouts in which a processor might pass one image per seed, with unequal sizes where possible."""
    vision = getattr(model.config, "vision_config", None) or model.config
    patch, side = _first(getattr(vision, "patch_size", 16)), _first(getattr(vision, "image_size", None) or 128)

    def rows(*shape: int) -> torch.Tensor:
        return torch.stack([_noise(seed, *shape) for seed in seeds])

    grids, count = torch.tensor([[1, 4, 4 + 4 * (seed % 2)] for seed in seeds]), len(seeds)
    lengths = grids.prod(-1).tolist()
    if "qformer_input_ids" in names:
        yield {"pixel_values": rows(3, side, side), "qformer_input_ids": torch.tensor([[20, 21]] * count)}
    elif "flattened_patches" in names:
        positions = torch.cartesian_prod(torch.arange(1, 4), torch.arange(1, 4)).repeat(count, 1, 1)
        yield {"flattened_patches": torch.cat([positions, rows(9, vision.patch_embed_hidden_size)], -1)}
    elif "image_grid_thw" in names:
        extra = {"image_merge_sizes": torch.full((count,), 2)} if "image_merge_sizes" in names else {}
        for shape in [(6 * patch**2,), (3 * patch**2,), (3, patch, patch)]:
            pixels = torch.cat([_noise(seed, length, *shape) for seed, length in zip(seeds, lengths, strict=True)])
            yield {"pixel_values": pixels, "image_grid_thw": grids, **extra}
    elif "spatial_shapes" in names:
        mask = (torch.arange(32) < grids.prod(-1)[:, None]).int()
        yield {"pixel_values": rows(32, 3 * patch**2), "spatial_shapes": grids[:, 1:], "pixel_attention_mask": mask}
    elif "target_sizes" in names:
        pixels = torch.cat(
            [_noise(seed, 1, 3, patch, patch * length) for seed, length in zip(seeds, lengths, strict=True)], -1
        )
        yield {"pixel_values": pixels, "target_sizes": grids[:, 1:].int()}
    elif "image_token_pooling" in names:
        yield {"pixel_values": rows((side // patch) ** 2, 3 * patch**2), "image_num_crops": torch.ones(count).long(),
               "image_token_pooling": torch.arange(32).view(8, 4).repeat(count, 1),
               "image_grids": torch.full((count, 4), 2)}  # fmt: skip
    elif "image_position_ids" in names:
        positions = torch.cartesian_prod(torch.arange(6), torch.arange(6)).flip(-1).repeat(count, 1, 1)
        positions[[seed % 2 == 0 for seed in seeds], 18:] = -1
        for values in (3 * patch**2, 27 * patch**2):
            yield {"pixel_values": rows(36, values), "image_position_ids": positions}
    else:
        sizes = {"image_sizes": torch.full((count, 2), side)}
        if "image_sizes" not in names or names["image_sizes"].default is None:
            yield {"pixel_values": rows(3, side, side)}
            yield {"pixel_values": rows(3, side, side)[None]}
        yield {"pixel_values": rows(2, 3, side, side), **sizes}
        yield {"pixel_values": rows(3, side, side), **sizes}
        yield {"pixel_values": rows(3, side, side)[None], "pixel_attention_mask": torch.ones(1, count).bool()}


def build_inputs(model: Any, seeds: Sequence[int]) -> tuple[dict, torch.Tensor]:
    """Return arguments for `forward` with one image per seed, and the model's logits for them."""
    owners = [layer for layer in model.modules() if hasattr(layer, "get_image_features")]
    parameters = inspect.signature(model.forward).parameters
    names = inspect.signature(owners[-1].get_image_features).parameters if owners else parameters
    errors = []
    for images in _layouts(model, names, seeds):
        try:
            ids, image = torch.tensor([[20, 21, 22]] * len(seeds)), getattr(model.config, "image_token_id", None)
            if owners and image is not None:
                result = owners[-1].get_image_features(**images, return_dict=True)
                features = (
                    result.pooler_output if result.get("pooler_output") is not None else result.deepstack_features[0][1]
                )
                features = [features] if isinstance(features, torch.Tensor) and features.ndim == 2 else features
                start = getattr(model.config, "vision_start_token_id", None) or 20
                prompt = [token for tokens in features for token in (start, *[image] * tokens.shape[:-1].numel())]
                ids = torch.tensor([[*prompt, 21, 22]])
            inputs = {"input_ids": ids, **images}
            if "image_embeds_position_mask" in parameters:
                inputs["input_ids"] = torch.tensor([[99] * model.config.latent_query_num + [21, 22]] * len(seeds))
                inputs["image_embeds_position_mask"] = (inputs["input_ids"] == 99).long()
            if "mm_token_type_ids" in parameters:
                inputs["mm_token_type_ids"] = (ids == image).int()
            if model.config.is_encoder_decoder:
                inputs["decoder_input_ids"] = ids[:, -2:]
            if "input_ids" not in parameters:
                del inputs["input_ids"]
            return inputs, model(**inputs).logits
        except Exception as error:
            errors.append(f"{type(error).__name__}: {str(error)[:110]}")
    raise ValueError(errors[:3])
