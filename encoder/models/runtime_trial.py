"""Compares the native runtime with torch on one model and prints the result as JSON.

python -m edgecache.encoder.models.runtime_trial DIRECTORY [?output=pooled | ?output=projected]
"""

from __future__ import annotations

import io
import sys
import time
from contextlib import redirect_stdout
from dataclasses import asdict
from pathlib import Path

import msgspec
import numpy as np
import torch

from ...protocol.errors import InvalidValue
from ...protocol.texts import TRUNCATE_TO_FIT, wrap_text
from ..description import Description
from ..hub.model import resolve_model
from ..native import recipes
from ..native.load import NeedsFloat
from ..spec import PROJECTED_SUFFIX
from ..unsupported import UnsupportedSetting
from . import backbone, huggingface
from .agreement import LOSSLESS_COSINE, compute_worst_cosine, make_test_images
from .native_encoder import NativeEncoder
from .runtime_choice import Trial, open_native

_TEXTS = ("a photo of a cat", "Two dogs, 3 bicycles and a café on a rainy street at night.")


def run_trial(directory: Path, output: str = "") -> Trial:
    """Compare the model's tokens, and then the variant with the suffix `output` if there is one."""
    torch.set_num_threads(1)
    try:
        trial = _compare_tokens(directory)
        if output and trial.worst_cosine is not None and trial.worst_cosine >= LOSSLESS_COSINE:
            return _compare_variant(directory, output, trial)
    except UnsupportedSetting as error:  # Unlike a failure, this result is saved.
        return Trial(None, 0.0, {}, unsupported=str(error))
    return trial


def _compare_tokens(directory: Path) -> Trial:
    """Run both runtimes alternately on one thread. They are timed by CPU time, which other load hardly affects."""
    reference = huggingface.load(str(directory))
    description, preprocessing = Description(reference.identity, reference.shape), reference.preprocessing
    try:
        native = NativeEncoder(description, preprocessing, directory, recipes.LOSSLESS, threads=1)
    except NeedsFloat:
        return Trial(None, 0.0, asdict(preprocessing))
    cosines, torch_s, native_s = [], [], []
    for image in make_test_images():
        began = time.process_time()
        expected = reference.encode_image(image)
        between = time.process_time()
        actual = native.encode_image(image)
        native_s.append(time.process_time() - between)
        torch_s.append(between - began)
        cosines.append(compute_worst_cosine(actual, expected))
    return Trial(min(cosines), min(torch_s) / max(min(native_s), 1e-6), asdict(preprocessing))


def _compare_variant(directory: Path, output: str, trial: Trial) -> Trial:
    """Return `trial` with the variant's accuracy. Its reference may crop differently, so the images vary."""
    model = resolve_model(str(directory))
    is_projected = output == PROJECTED_SUFFIX
    reference = huggingface.load_projected(str(directory)) if is_projected else backbone.load(model, is_pooled=True)
    native = open_native(model, trial, output, threads=1)
    if native.identity != reference.identity:
        raise InvalidValue(f"its image processor does not match the one for {output}")
    files = [wrap_text(text, TRUNCATE_TO_FIT) for text in _TEXTS]
    for image, size in zip(make_test_images(3), [(320, 320), (320, 213), (131, 320)], strict=True):
        image.crop((0, 0, *size)).save(file := io.BytesIO(), "PNG")
        files.append(file.getvalue())
    cosines = [trial.worst_cosine or 0.0]
    for actual, expected in zip(native.encode_batch(files), reference.encode_batch(files), strict=True):
        if isinstance(actual, np.ndarray) and isinstance(expected, np.ndarray) and actual.shape == expected.shape:
            cosines.append(compute_worst_cosine(actual, expected))
        elif isinstance(actual, np.ndarray) or isinstance(expected, np.ndarray):  # Both may refuse texts.
            cosines.append(-1.0)
    return msgspec.structs.replace(trial, worst_cosine=min(cosines))


if __name__ == "__main__":
    with redirect_stdout(sys.stderr):
        result = run_trial(Path(sys.argv[1]), *sys.argv[2:])
    sys.stdout.buffer.write(msgspec.json.encode(result))
