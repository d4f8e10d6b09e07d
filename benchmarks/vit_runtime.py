"""Measures the native runtime's forward pass, alternating with transformers on the same pixels.

python -m benchmarks.vit_runtime [--count N] [--photos DIRECTORY]
"""

from __future__ import annotations

import argparse
import io
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
import torch
import transformers
from edgecache.encoder.models.preset_download import fetch_preset
from edgecache.encoder.native import kernels, recipes
from edgecache.encoder.native.load import load_tower
from edgecache.encoder.native.tower import NativeTower
from edgecache.encoder.presets import PRESETS
from PIL import Image

from .miss import PHOTOS, make_jpegs
from .report import Table, processor

BASELINE = "transformers float32"
HEADINGS = ("Runtime", "Median latency", "Speedup", "Mean token cosine", "Worst token", "Tokens below 0.99")


def load_towers(preset, cache):
    directory = fetch_preset(preset)
    model = transformers.AutoModel.from_pretrained(directory)
    model = getattr(model, "vision_model", model)
    lossless, tower = (
        load_tower(directory, (224, 224), recipe, cache, preset.name) for recipe in (recipes.LOSSLESS, preset.recipe)
    )
    towers = {
        BASELINE: torch.inference_mode()(lambda pixels: model(torch.from_numpy(pixels)).last_hidden_state.numpy()),
        f"Lossless: {lossless.runtime}": lossless,
        f"Preset: {tower.runtime}": tower,
        "Preset, 2 threads": NativeTower(tower.plan, tower.sections, kernels.open_kernel(2)),
    }
    if preset.name == "dinov2-small":  # The slow kernels take several seconds per image on larger models.
        for name in kernels.NAMES[1:]:
            towers[f"Preset, {name} kernel"] = NativeTower(tower.plan, tower.sections, kernels.open_kernel(1, name))
    return towers


def measure(preset, files, cache):
    towers, latencies, outputs = load_towers(preset, cache), defaultdict(list), defaultdict(list)
    preprocess = transformers.AutoImageProcessor.from_pretrained(preset.repository, revision=preset.commit)
    for file in files:
        pixels = preprocess(Image.open(io.BytesIO(file)), return_tensors="pt")["pixel_values"].numpy()
        for name, tower in towers.items():
            started = time.perf_counter()
            outputs[name].append(tower(pixels))
            latencies[name].append(1000 * (time.perf_counter() - started))
    assert len({np.array(outputs[name]).tobytes() for name in towers if name.startswith("Preset")}) == 1
    for name in towers:
        pair = torch.from_numpy(np.array([outputs[name], outputs[BASELINE]], np.float64))
        cosines, ms = torch.cosine_similarity(*pair, dim=-1).numpy(), np.median(latencies[name])
        speed = f"{ms:.0f} ms", f"{np.median(latencies[BASELINE]) / ms:.2f}×"
        yield name, *speed, f"{cosines.mean():.4f}", f"{cosines.min():.6f}", f"{np.mean(cosines < 0.99):.2%}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=15, help="number of images")
    parser.add_argument("--photos", type=Path, default=PHOTOS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    with tempfile.TemporaryDirectory() as cache:
        for preset in PRESETS.values():
            rows = list(measure(preset, make_jpegs(options.photos, options.count), Path(cache)))
            print(Table(f"{preset.name}, {options.count} images, {processor()}", HEADINGS, rows).markdown())


if __name__ == "__main__":
    main()
