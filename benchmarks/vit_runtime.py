"""Measures the native runtime's forward pass, alternating with the other runtimes on the same pixels.

    python -m benchmarks.vit_runtime [--preset NAME] [--count N] [--photos DIRECTORY]

Everything runs on one thread and is timed by CPU time. A speedup is the median of the images' ratios.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
import torch
from edgecache.encoder.hub.preset_download import fetch_preset
from edgecache.encoder.native import kernels, recipes
from edgecache.encoder.native.load import load_tower
from edgecache.encoder.native.tower import NativeTower
from edgecache.encoder.presets import PRESETS

from .miss import PHOTOS, TRANSFORMERS, load_baselines, make_jpegs
from .report import Table, processor

HEADINGS = ("Median CPU time", "Speedup", "Mean token cosine", "Worst token", "Tokens below 0.99")


def load_native_towers(preset, cache):
    lossless, tower = (
        load_tower(fetch_preset(preset), (224, 224), recipe, cache, preset.name)
        for recipe in (recipes.LOSSLESS, preset.recipe)
    )
    towers = {f"Lossless: {lossless.runtime}": lossless}
    # The last two kernels take many seconds per image on larger models.
    for name in kernels.NAMES if preset.name == "dinov2-small" else kernels.NAMES[:-2]:
        towers[f"Preset, {name} kernel"] = NativeTower(tower.plan, tower.sections, kernels.open_kernel(1, name))
    return towers


def measure(preset, files, cache):
    preprocess, towers = load_baselines(preset, cache)
    towers |= load_native_towers(preset, cache)
    times_ms, outputs = defaultdict(list), defaultdict(list)
    for pixels in map(preprocess, files):
        for name, tower in towers.items():
            started = time.process_time()
            outputs[name].append(tower(pixels).squeeze())
            times_ms[name].append(1000 * (time.process_time() - started))
    assert len({np.array(outputs[name]).tobytes() for name in towers if name.startswith("Preset")}) <= 1
    for name, ms in times_ms.items():
        pair = torch.from_numpy(np.array([outputs[name], outputs[TRANSFORMERS]], np.float64))
        cosines = torch.cosine_similarity(*pair, dim=-1).numpy()
        speed = f"{np.median(ms):.0f} ms", f"{np.median(np.divide(times_ms[TRANSFORMERS], ms)):.2f}×"
        yield name, *speed, f"{cosines.mean():.4f}", f"{cosines.min():.6f}", f"{np.mean(cosines < 0.99):.2%}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", choices=PRESETS, default="dinov2-small")
    parser.add_argument("--count", type=int, default=15, help="number of images")
    parser.add_argument("--photos", type=Path, default=PHOTOS)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as cache:
        rows = list(measure(PRESETS[options.preset], make_jpegs(options.photos, options.count), Path(cache)))
    print(Table(f"{options.count} images, {processor()}", (options.preset, *HEADINGS), rows).markdown())


if __name__ == "__main__":
    main()
