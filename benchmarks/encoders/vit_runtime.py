"""Measures the native runtime's forward pass, alternating with the other runtimes on the same pixels.

    OPENBLAS_NUM_THREADS=1 python -m benchmarks.encoders.vit_runtime
        [--preset NAME] [--quick] [--print] [--count N] [--photos DIRECTORY]

Everything runs on one thread and is timed by CPU time. A speedup is the median of the images' ratios.
With the default images, it updates two published tables. The exported models are kept in the virtual environment.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import torch
from edgecache.encoder.hub.preset_download import fetch_preset
from edgecache.encoder.native import kernels, recipes
from edgecache.encoder.native.load import load_tower
from edgecache.encoder.native.tower import NativeTower
from edgecache.encoder.presets import PRESETS

from benchmarks.support import cpu_tables, report
from benchmarks.support.checks import check_features, run_in_turns
from benchmarks.support.indexing_inputs import KEPT

from .miss import PHOTOS, TRANSFORMERS, load_baselines, make_jpegs

PRESET = "**edgecache preset**"
PACKAGES = ("onnxruntime", "openvino", "torch")
PUBLISHED = ("dinov2-small", "siglip2-base")
COUNT = 15
FALLBACK_COUNT = 3  # The slower kernels would otherwise take most of the run.


def measure_fallbacks(preset, tower, images, expected):
    # The last two kernels take many seconds per image on larger models.
    names = kernels.NAMES[1:] if preset.name == "dinov2-small" else kernels.NAMES[1:-2]
    towers = {name: NativeTower(tower.plan, tower.sections, kernels.open_kernel(1, name)) for name in names}
    times_ms, outputs = run_in_turns(towers, images)
    assert all(np.array_equal(actual, expected) for actual in outputs.values())
    return {f"`{name}`": f"{np.median(ms):,.0f} ms" for name, ms in times_ms.items()}


def measure(preset, files):
    """Return the figures of the runtimes, and those of other CPUs' kernels."""
    preprocess, baselines = load_baselines(preset)
    images, towers = list(map(preprocess, files)), {}
    for name, recipe in (PRESET, preset.recipe), ("edgecache at the precision of `hf:`", recipes.LOSSLESS):
        towers[name] = load_tower(fetch_preset(preset), (224, 224), recipe, KEPT, preset.commit)
    times_ms, outputs = run_in_turns(towers | baselines, images)
    check_features(np.array(outputs[PRESET]), np.array(outputs[TRANSFORMERS]))
    figures = {}
    for name, ms in times_ms.items():
        pair = torch.from_numpy(np.array([outputs[name], outputs[TRANSFORMERS]], np.float64))
        cosines = torch.cosine_similarity(*pair, dim=-1).numpy()
        print(f"{name}: the worst token has {cosines.min():.6f}, and {np.mean(cosines < 0.99):.2%} are below 0.99")
        speedup = f", {report.compute_speedup(times_ms[PRESET], ms):.2f}×" if name in baselines else ""
        figures[name] = f"{np.median(ms):,.0f} ms{speedup} ({cosines.mean():.4f})"
    return figures, measure_fallbacks(preset, towers[PRESET], images[:FALLBACK_COUNT], outputs[PRESET][:FALLBACK_COUNT])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    report.add_output_options(parser)
    parser.add_argument("--preset", choices=PRESETS, default="dinov2-small")
    parser.add_argument("--count", type=int, default=COUNT, help="number of images")
    parser.add_argument("--photos", type=Path, default=PHOTOS)
    options = parser.parse_args()
    files = make_jpegs(options.photos, 1 if options.quick else options.count)
    figures, fallbacks = measure(PRESETS[options.preset], files)
    has_table = options.preset in PUBLISHED and (options.count, options.photos) == (COUNT, PHOTOS)
    is_written = has_table and report.is_written(options)
    writer = f"python -m benchmarks.encoders.vit_runtime --preset {options.preset}"
    cpu_tables.publish(writer, options.preset, figures, PACKAGES, is_written=is_written)
    has_kernel_table = options.preset == "dinov2-small"
    cpu_tables.publish(f"{writer} # kernels", options.preset, fallbacks, (), is_written=is_written and has_kernel_table)


if __name__ == "__main__":
    main()
