"""Tiny random-weight versions of every supported vision-language model, and preprocessed inputs for them."""

from __future__ import annotations

from dataclasses import dataclass
from inspect import signature
from typing import Any

import pytest
import torch
import transformers as t

SIDE, PATCH = 28, 14
IMAGE, VIDEO, PADDING = 3, 4, 0
WORDS: dict[str, Any] = {
    "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2,
    "num_key_value_heads": 2, "head_dim": 32, "vocab_size": 64, "max_position_embeddings": 512,
    "tie_word_embeddings": False, "pad_token_id": PADDING, "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip
VISION_CONFIG: dict[str, Any] = {
    "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2,
    "patch_size": PATCH, "image_size": SIDE,
}  # fmt: skip
SIGLIP = {**VISION_CONFIG, "vision_use_head": False}
GRIDS = [[SIDE, 2 * SIDE], [2 * SIDE, SIDE], [2 * SIDE, 2 * SIDE]]


def _qwen(name: str, vision: dict[str, Any]) -> Any:
    rope = {"rope_type": "default", "mrope_section": [4, 6, 6], "rope_theta": 10000.0}
    if name == "Qwen3VL":
        rope["mrope_interleaved"] = True
    config = getattr(t, f"{name}Config")(
        text_config={**WORDS, "rope_scaling": rope, "rope_parameters": rope},
        vision_config={"depth": 2, "num_heads": 2, "patch_size": PATCH, **vision},
        image_token_id=IMAGE, video_token_id=VIDEO, vision_start_token_id=5, vision_end_token_id=6,
    )  # fmt: skip
    return getattr(t, f"{name}ForConditionalGeneration")(config)


def _siglip() -> Any:
    return t.SiglipVisionConfig(**SIGLIP)


MODELS = {
    "gemma3": lambda: t.Gemma3ForConditionalGeneration(
        t.Gemma3Config(
            text_config=t.Gemma3TextConfig(**WORDS, sliding_window=64, query_pre_attn_scalar=32),
            vision_config=_siglip(), mm_tokens_per_image=4, image_token_id=IMAGE, image_token_index=IMAGE,
            boi_token_index=5, eoi_token_index=6,
        )
    ),
    "idefics3": lambda: t.Idefics3ForConditionalGeneration(
        t.Idefics3Config(
            vision_config=VISION_CONFIG, text_config=t.LlamaConfig(**WORDS), image_token_id=IMAGE, scale_factor=2,
            pad_token_id=PADDING,
        )
    ),
    "internvl": lambda: t.InternVLForConditionalGeneration(
        t.InternVLConfig(
            vision_config=t.InternVLVisionConfig(**{**VISION_CONFIG, "image_size": [SIDE, SIDE]}),
            text_config=t.Qwen2Config(**WORDS), image_token_id=IMAGE, image_seq_length=1, vision_feature_layer=-1,
        )
    ),
    "llava": lambda: t.LlavaForConditionalGeneration(
        t.LlavaConfig(
            vision_config=t.CLIPVisionConfig(**VISION_CONFIG), text_config=t.LlamaConfig(**WORDS), image_token_id=IMAGE,
            vision_feature_layer=-2,
        )
    ),
    "llava_next": lambda: t.LlavaNextForConditionalGeneration(
        t.LlavaNextConfig(
            vision_config=t.CLIPVisionConfig(**VISION_CONFIG), text_config=t.LlamaConfig(**WORDS), image_token_id=IMAGE,
            image_grid_pinpoints=GRIDS,
        )
    ),
    "llava_onevision": lambda: t.LlavaOnevisionForConditionalGeneration(
        t.LlavaOnevisionConfig(
            vision_config=_siglip(), text_config=t.Qwen2Config(**WORDS), image_token_id=IMAGE, video_token_id=VIDEO,
            image_grid_pinpoints=GRIDS,
        )
    ),
    "paligemma": lambda: t.PaliGemmaForConditionalGeneration(
        t.PaliGemmaConfig(
            vision_config=t.SiglipVisionConfig(**SIGLIP, projection_dim=64), text_config=t.GemmaConfig(**WORDS),
            image_token_id=IMAGE, image_token_index=IMAGE, projection_dim=64,
        )
    ),
    "qwen2_5_vl": lambda: _qwen(
        "Qwen2_5_VL", {"hidden_size": 32, "intermediate_size": 32, "out_hidden_size": 64, "fullatt_block_indexes": [1]}
    ),
    "qwen2_vl": lambda: _qwen("Qwen2VL", {"embed_dim": 32, "hidden_size": 64}),
    "qwen3_vl": lambda: _qwen(
        "Qwen3VL",
        {
            "hidden_size": 32, "intermediate_size": 32, "out_hidden_size": 64, "num_position_embeddings": 16,
            "deepstack_visual_indexes": [0, 1],
        },
    ),
    "smolvlm": lambda: t.SmolVLMForConditionalGeneration(
        t.SmolVLMConfig(
            vision_config=VISION_CONFIG, text_config=t.LlamaConfig(**WORDS), image_token_id=IMAGE, scale_factor=2,
            pad_token_id=PADDING,
        )
    ),
}  # fmt: skip


def list_kinds(*quick: str) -> list[Any]:
    """Return every kind of model as a test parameter. Those that are not `quick` run only in `make soak`."""
    return [*quick, *(pytest.param(kind, marks=pytest.mark.soak) for kind in MODELS if kind not in quick)]


def tiny(kind: str, seed: int = 7, dtype: torch.dtype = torch.bfloat16) -> Any:
    """Return a model whose output is sensitive to its input images."""
    torch.manual_seed(seed)
    model = MODELS[kind]()
    if kind == "smolvlm" and t.__version__.startswith("5.20."):
        pytest.skip("SmolVLM in transformers 5.20 needs a token count that is a multiple of its patch size")
    with torch.no_grad():  # With the default deviation of 0.02, images barely affect the output.
        for name, weight in model.named_parameters():
            if weight.ndim > 1:
                weight.normal_(0, 1.0 if "embed_tokens" in name else 0.8 / weight[0].numel() ** 0.5)
    model.generation_config.eos_token_id = None
    return model.to(dtype).eval()


@dataclass(frozen=True)
class SyntheticImage:
    """A random image determined by `seed`. Processors that tile large images split it into `crops` crops."""

    seed: int
    crops: int = 3

    def pixels(self, *shape: int) -> torch.Tensor:
        return torch.randn(shape, generator=torch.Generator().manual_seed(self.seed))


def image_inputs(kind: str, *texts: list[SyntheticImage]) -> dict[str, torch.Tensor]:
    """Return the image arguments that the processor of `kind` would produce for prompts with these images."""
    images = [image for text in texts for image in text]
    if kind.startswith("qwen"):
        values = 3 * 2 * PATCH**2
        grids = [(1, 2, 2 * image.crops) for image in images]
        patches = [image.pixels(4 * image.crops, values) for image in images]
        return {"pixel_values": torch.cat(patches), "image_grid_thw": torch.tensor(grids)}
    if kind in ("smolvlm", "idefics3"):
        rows = [torch.cat([image.pixels(image.crops, 3, SIDE, SIDE) for image in text]) for text in texts]
        pixels = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)
        return {"pixel_values": pixels, "pixel_attention_mask": pixels.any(2)}
    if kind == "internvl":
        return {"pixel_values": torch.cat([image.pixels(image.crops, 3, SIDE, SIDE) for image in images])}
    if kind.startswith("llava_"):
        # The whole image, followed by as many tiles as its size requires.
        sizes = {3: (SIDE, 2 * SIDE), 5: (2 * SIDE, 2 * SIDE)}
        rows = [image.pixels(image.crops, 3, SIDE, SIDE) for image in images]
        inputs = {
            "pixel_values": torch.nn.utils.rnn.pad_sequence(rows, batch_first=True),
            "image_sizes": torch.tensor([sizes[image.crops] for image in images]),
        }
        if kind == "llava_onevision":
            inputs["batch_num_images"] = torch.tensor([len(text) for text in texts])
        return inputs
    return {"pixel_values": torch.stack([image.pixels(3, SIDE, SIDE) for image in images])}


def model_inputs(model: Any, *texts: list[SyntheticImage]) -> dict[str, torch.Tensor]:
    """Return the `generate` arguments for prompts of images followed by text. Runs the tower to count tokens."""
    kind = model.config.model_type
    rows = [[*_placeholders(model, text), *range(8, 12 + len(text))] for text in texts]
    longest = max(map(len, rows))
    ids = torch.tensor([[PADDING] * (longest - len(row)) + row for row in rows])
    inputs = {"input_ids": ids, "attention_mask": (ids != PADDING).long(), **image_inputs(kind, *texts)}
    if "mm_token_type_ids" in signature(model.forward).parameters:  # Only newer releases have this parameter.
        inputs["mm_token_type_ids"] = (ids == IMAGE).int()
    return inputs


def _placeholders(model: Any, text: list[SyntheticImage]) -> list[int]:
    encode = type(model.base_model).get_image_features
    with torch.no_grad():
        features = encode(
            model.base_model, **image_inputs(model.config.model_type, text), return_dict=True
        ).pooler_output
    return [token_id for tokens in features for token_id in (5, *[IMAGE] * tokens.shape[:-1].numel())]
