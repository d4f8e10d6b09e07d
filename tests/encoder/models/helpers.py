"""Saves small random Hugging Face models. Without transformers, importing this skips the test file."""

from __future__ import annotations

import io
import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from edgecache.encoder.load import load
from PIL import Image
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors

transformers = pytest.importorskip("transformers")

WORDS = {"<pad>": 0, "<end>": 1, "?": 2, "a": 3, "photo": 4, "of": 5, "cat": 6, "dog": 7}
SMALL = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2}
VISION = {**SMALL, "image_size": 32, "patch_size": 8}
SQUARE = {"height": 32, "width": 32}
TEXT = {**SMALL, "vocab_size": 64}


def saved(kind: str, directory: Path) -> Path:
    """Save a model of the given kind with random weights, and its image processor, in `directory`."""
    torch.manual_seed(0)
    t: Any = transformers
    model, processor = {
        "clip": lambda: (
            t.CLIPModel(t.CLIPConfig(text_config=TEXT, vision_config=VISION, projection_dim=16)),
            t.CLIPImageProcessor(size={"shortest_edge": 32}, crop_size=SQUARE),
        ),
        "siglip": lambda: (
            t.SiglipModel(t.SiglipConfig(text_config=TEXT, vision_config=VISION)),
            t.SiglipImageProcessor(size=SQUARE),
        ),
        "dinov2": lambda: (
            t.Dinov2Model(t.Dinov2Config(**VISION)),
            t.BitImageProcessor(size={"shortest_edge": 40}, crop_size=SQUARE),
        ),
        "dinov2 with registers": lambda: (
            t.Dinov2WithRegistersModel(t.Dinov2WithRegistersConfig(**VISION)),
            t.BitImageProcessor(size={"shortest_edge": 40}, crop_size=SQUARE),
        ),
        "vit": lambda: (
            t.ViTForImageClassification(t.ViTConfig(**VISION, num_labels=3)),
            t.ViTImageProcessor(size=SQUARE),
        ),
        "deit": lambda: (
            t.DeiTModel(t.DeiTConfig(**VISION)),
            t.DeiTImageProcessor(size={"height": 36, "width": 40}, crop_size=SQUARE),
        ),
    }[kind]()
    model.save_pretrained(directory)
    processor.save_pretrained(directory)
    return directory


def with_texts(kind: str, directory: Path) -> Path:
    """Save a model with a vocabulary of a few words and a context of 8 tokens."""
    saved(kind, directory)
    text = {**SMALL, "vocab_size": 64, "max_position_embeddings": 8, "eos_token_id": 1, "bos_token_id": 2}
    t: Any = transformers
    torch.manual_seed(1)
    if kind == "clip":
        model = t.CLIPModel(t.CLIPConfig(text_config=text, vision_config=VISION, projection_dim=16))
    else:
        model = t.SiglipModel(t.SiglipConfig(text_config=text | {"projection_size": 32}, vision_config=VISION))
    model.save_pretrained(directory)
    tokenizer = Tokenizer(models.WordLevel(WORDS, unk_token="?"))
    tokenizer.normalizer = normalizers.Lowercase()
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.TemplateProcessing(single="$A <end>", special_tokens=[("<end>", 1)])
    tokenizer.save(str(directory / "tokenizer.json"))
    (directory / "tokenizer_config.json").write_text(json.dumps({"pad_token": {"content": "<pad>"}}))
    return directory


def photograph() -> tuple[Image.Image, bytes]:
    coarse = np.random.default_rng(0).integers(0, 256, (5, 8, 3), dtype=np.uint8)
    pil_image, file = Image.fromarray(coarse).resize((80, 50), Image.Resampling.BICUBIC), io.BytesIO()
    pil_image.save(file, "PNG")
    return pil_image, file.getvalue()


def update_config(directory: Path, file: str, **changes: object) -> None:
    config = json.loads((directory / file).read_text())
    (directory / file).write_text(json.dumps(config | changes))


def load_without_torch(spec):
    with pytest.MonkeyPatch.context() as patch:
        for name in ("torch", "transformers"):
            patch.setitem(sys.modules, name, None)
        return load(spec, device="auto")
