"""Checks the simulator's estimates for `int8:` models against their measured times, as ratios to `dinov2-small`.

    OPENBLAS_NUM_THREADS=1 python -m benchmarks.encoders.estimates [--count N]

The models take turns on one thread, and each ratio is the median over the images of a ratio of CPU times.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path

import numpy as np
from edgecache.encoder.hub.model import resolve_model
from edgecache.encoder.load import load
from edgecache.encoder.runtimes.processor import get_processor_name
from edgecache.simulations.machines.models import get_model

from benchmarks.encoders.miss import PHOTOS, make_jpegs
from benchmarks.support.checks import run_in_turns

PRESET = "dinov2-small"
ERROR_MAX = 0.25


def link_at_112_pixels(source, directory):
    for name in ("config.json", "model.safetensors"):
        (directory / name).symlink_to(source / name)
    settings = json.loads((source / "preprocessor_config.json").read_text())
    settings |= {"size": {"shortest_edge": 128}, "crop_size": {"height": 112, "width": 112}}
    (directory / "preprocessor_config.json").write_text(json.dumps(settings))
    return directory


def make_stages(name, spec, files):
    """Return the forward pass alone and with decoding, as functions of a file."""
    encoder = load(spec)
    print(f"{name}: {encoder.runtime}", flush=True)
    assert encoder.shape == get_model(spec).shape
    pixels = {file: encoder.prepare_file(file) for file in files}
    return {
        (name, "forward"): lambda file: encoder.run_tower(pixels[file]),
        (name, "whole"): lambda file: encoder.encode_batch([file])[0],
    }


def compare(specs, files):
    """Print the table, and return the largest error of an estimate."""
    stages = make_stages(PRESET, PRESET, files)
    for name, spec in specs.items():
        stages |= make_stages(name, spec, files)
    times_ms, _ = run_in_turns(stages, files)
    print(f"{PRESET} takes {np.median(times_ms[PRESET, 'whole']):.0f} ms on {get_processor_name()}\n")
    print("| Model | Predicted | Forward pass (error) | With decoding (error) |\n|---|--:|--:|--:|")
    errors = []
    for name, spec in specs.items():
        predicted = get_model(spec).relative_work
        row = f"| {name} | {predicted:.2f} |"
        for stage in ("forward", "whole"):
            measured = np.median(np.divide(times_ms[name, stage], times_ms[PRESET, stage]))
            errors.append(predicted / measured - 1)
            row += f" {measured:.2f} ({errors[-1]:+.0%}) |"
        print(row)
    return max(map(abs, errors))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=18, help="number of timed images")
    files = list(make_jpegs(PHOTOS, parser.parse_args().count))
    with tempfile.TemporaryDirectory() as scratch:
        small = link_at_112_pixels(resolve_model("facebook/dinov2-small").directory, Path(scratch))
        specs = {
            "ViT-base": f"int8:{resolve_model('google/vit-base-patch16-224').directory}",
            "DINOv2-base": f"int8:{resolve_model('facebook/dinov2-base').directory}",
            "DINOv2-small at 112 pixels": f"int8:{small}",
        }
        error = compare(specs, files)
    assert error <= ERROR_MAX, f"an estimate is off by {error:.0%}; the limit is {ERROR_MAX:.0%}"


if __name__ == "__main__":
    main()
