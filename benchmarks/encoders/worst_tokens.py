"""Counts the tokens that quantization flips, and measures what remains of that in an image's embedding.

    python -m benchmarks.encoders.worst_tokens --images DIRECTORY [--count N] [--bfloat16] [SPEC ...]

The reference is transformers in float32 on the same pixels. The embedding is the class token, or SigLIP's pooled
output. The recipes were adjusted on docs/photos, so pass other images.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import torch
import transformers
from edgecache.encoder.hub.model import resolve_model
from edgecache.encoder.images.image_set import read_files
from edgecache.encoder.load import load
from edgecache.encoder.presets import PRESETS
from edgecache.encoder.spec import Spec
from edgecache.protocol.pooling import normalize

from benchmarks.support.checks import check_features

SPECS = ("dinov2-small", "siglip2-base", "int8:facebook/dinov2-base", "int8:google/vit-base-patch16-224")
FLIPPED_COSINE = 0.9


def load_reference(spec):
    source = Spec.parse(spec).source
    if spec in PRESETS:
        source = f"{PRESETS[spec].repository}@{PRESETS[spec].commit}"
    model = transformers.AutoModel.from_pretrained(resolve_model(source).directory, dtype=torch.float32)
    return getattr(model, "vision_model", model).requires_grad_(False)


def run_reference(model, pixels):
    """Return the embedding, followed by the other tokens."""
    output = model(pixel_values=torch.from_numpy(pixels[None]))
    if model.config.model_type.startswith("siglip"):
        return torch.cat([output.pooler_output, output.last_hidden_state[0]]).numpy()
    return output.last_hidden_state[0].numpy()


def round_to_bfloat16(model):
    """Round each linear layer's weights, inputs and outputs. Real bfloat16 is very slow on a CPU that lacks it."""
    for layer in model.modules():
        if isinstance(layer, torch.nn.Linear):
            layer.bfloat16().float()
            layer.register_forward_pre_hook(lambda _layer, inputs: inputs[0].bfloat16().float())
            layer.register_forward_hook(lambda _layer, _inputs, output: output.bfloat16().float())


def print_row(name, actual, exact):
    check_features(actual, exact)
    cosines = (normalize(actual) * normalize(exact)).sum(axis=-1)  # (images, tokens)
    patches = cosines[:, 1:]
    flipped = f"{(patches < FLIPPED_COSINE).sum()} of {patches.size:,}"
    print(
        f"| {name} | {patches.mean():.4f} | {flipped} | {patches.min():.2f} | {cosines[:, 0].min():.4f} |", flush=True
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("specs", nargs="*", default=SPECS, metavar="SPEC", help="a preset, or an int8: ViT or DINOv2")
    parser.add_argument("--images", type=Path, required=True)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--bfloat16", action="store_true", help="also round the last model to bfloat16")
    options = parser.parse_args()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    files, _ = read_files(options.images, options.count)
    if not files:
        parser.error(f"{options.images} has no images")
    print(f"| {len(files)} images | Mean patch | Patches below {FLIPPED_COSINE} | Worst patch | Worst embedding |")
    print("|---|--:|--:|--:|--:|")
    for spec in options.specs:
        encoder = load(spec)
        model = load_reference(spec)
        images = [encoder.prepare_file(file) for file in files]
        exact = np.stack([run_reference(model, pixels) for pixels in images])
        print_row(f"`{spec}`", np.stack([encoder.run_tower(pixels) for pixels in images]), exact)
    if options.bfloat16:
        round_to_bfloat16(model)
        rounded = np.stack([run_reference(model, pixels) for pixels in images])
        print_row("That model in torch, with linear layers rounded to bfloat16", rounded, exact)


if __name__ == "__main__":
    main()
