"""Small checkpoints and layers whose values are the same on every machine."""

from __future__ import annotations

import functools
import json
import math
from hashlib import shake_128
from pathlib import Path

import numpy as np
from edgecache.encoder.native import calibration
from edgecache.encoder.native.checkpoint import Checkpoint
from edgecache.encoder.native.packing import pack_model
from edgecache.encoder.native.recipes import Recipe
from safetensors.numpy import save_file

SIZE = (20, 28)
MIXED = Recipe(((8, 16, 8, 8, 8), (16, 16, 16, 16, 16), (32, 32, 32, 32, 32)))


@functools.cache
def draw_images(height: int, width: int) -> np.ndarray:
    """Return the calibration images. Drawing them takes longer than packing a small model, so tests share them."""
    images = calibration.draw_images(height, width)
    images.flags.writeable = False
    return images


def noise(seed: object, *shape: int) -> np.ndarray:
    """Return values from -1 to 1. numpy's generators may change between releases."""
    codes = np.frombuffer(shake_128(str(seed).encode()).digest(2 * math.prod(shape)), "<i2")
    return codes.reshape(shape).astype(np.float32) / 32768


def save_model(directory: Path, dim: int = 36, query_gain: float = 1, depth: int = 3) -> Path:
    """Save a ViT of `depth` blocks. None of its sizes fills a tile, a panel or a group."""
    modules = {"embeddings.patch_embeddings.projection": (dim, 3, 4, 4), "layernorm": (dim,)}
    block = {f"attention.attention.{part}": (dim, dim) for part in ("query", "key", "value")}
    block |= {"attention.output.dense": (dim, dim), "intermediate.dense": (150, dim), "output.dense": (dim, 150)}
    block |= {"layernorm_before": (dim,), "layernorm_after": (dim,)}
    modules |= {f"encoder.layer.{index}.{name}": shape for index in range(depth) for name, shape in block.items()}
    tensors = {"embeddings.cls_token": noise(0, 1, 1, dim), "embeddings.position_embeddings": noise(1, 1, 37, dim)}
    for name, shape in modules.items():
        gain = query_gain if name.endswith("query") else 1
        tensors[f"{name}.weight"] = noise(name, *shape) * np.float32(gain / 4) + np.float32(len(shape) == 1)
        tensors[f"{name}.bias"] = noise(name + ".bias", shape[0]) / 4
    config = {"model_type": "vit", "hidden_size": dim, "intermediate_size": 150, "num_hidden_layers": depth}
    config |= {"num_attention_heads": 2, "image_size": 24, "patch_size": 4}
    directory.mkdir(exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config))
    save_file(tensors, directory / "model.safetensors")
    return directory


def save_with_processor(directory: Path, query_gain: float = 1, depth: int = 3) -> Path:
    """Like `save_model`, but complete enough for an `hf:` or `int8:` spec."""
    save_model(directory, query_gain=query_gain, depth=depth)
    (directory / "preprocessor_config.json").write_text('{"size": 24}')
    return directory


def digest_model(directory: Path, kernel) -> str:
    """Pack and run a model with `kernel`, and hash both the packed bytes and the features."""
    checkpoint, digest = Checkpoint(directory), shake_128()
    plan = MIXED.make_plan(checkpoint.shape, *SIZE)
    digest.update(pack_model(checkpoint, plan, draw_images(*SIZE), kernel, digest.update))
    return digest.hexdigest(8)
