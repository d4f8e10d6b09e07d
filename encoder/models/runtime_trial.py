"""Compares the native runtime with torch on one model and prints the result as JSON.

python -m edgecache.encoder.models.runtime_trial DIRECTORY
"""

from __future__ import annotations

import sys
import time
from contextlib import redirect_stdout
from dataclasses import asdict
from pathlib import Path

import msgspec
import torch

from ..description import Description
from ..native import recipes
from ..native.load import NeedsFloat
from . import huggingface
from .agreement import compute_worst_cosine, make_test_images
from .native_encoder import NativeEncoder
from .runtime_choice import Trial


def run_trial(directory: Path) -> Trial:
    """Run both runtimes alternately on one thread. They are timed by CPU time, which other load hardly affects."""
    torch.set_num_threads(1)
    reference = huggingface.load(str(directory))
    description, preprocessing = Description(reference.identity, reference.shape), reference.preprocessing
    try:
        native = NativeEncoder(description, preprocessing, directory, recipes.LOSSLESS, threads=1)
    except NeedsFloat:
        return Trial(None, 0.0, asdict(preprocessing), reference.shape)
    cosines, torch_s, native_s = [], [], []
    for image in make_test_images():
        began = time.process_time()
        expected = reference.encode_image(image)
        between = time.process_time()
        actual = native.encode_image(image)
        native_s.append(time.process_time() - between)
        torch_s.append(between - began)
        cosines.append(compute_worst_cosine(actual, expected))
    return Trial(min(cosines), min(torch_s) / max(min(native_s), 1e-6), asdict(preprocessing), reference.shape)


if __name__ == "__main__":
    with redirect_stdout(sys.stderr):
        trial = run_trial(Path(sys.argv[1]))
    sys.stdout.buffer.write(msgspec.json.encode(trial))
