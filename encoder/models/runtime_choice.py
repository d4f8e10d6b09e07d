"""Runs a Hugging Face vision transformer on the fastest CPU runtime that reproduces its float32 features.

The first load compares the native runtime with torch in a subprocess (`runtime_trial.py`) and saves the result. If the
native runtime wins, the worker never imports torch or transformers, which account for most of its memory and startup.
"""

from __future__ import annotations

import logging
import platform
import subprocess
from contextlib import suppress
from hashlib import sha256
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import msgspec

from ...common.files import read_small_file, replace_small_file
from ...compat import python_command
from ...protocol.errors import InvalidValue
from ..hub.model import Model
from ..hub.model_files import get_cache_directory
from ..images.preprocessing import Preprocessing
from ..native import kernels, recipes
from ..native.load import NeedsFloat
from .agreement import LOSSLESS_COSINE
from .image_encoder import ImageEncoder
from .native_model import NativeModel
from .variants import hash_variant

# The native runtime needs a fraction of torch's memory, so torch must win by more than measurement noise.
SPEEDUP_MIN = 0.9
TRIAL_TIMEOUT_S = 300.0  # Half of the worker's load timeout, which leaves time to load the model in torch instead.
_TRIAL_BYTES_MAX = 4096

_log = logging.getLogger(__name__)


class Trial(msgspec.Struct, frozen=True):
    """How the native runtime compared with torch, and what it needs to know to run the model without transformers."""

    worst_cosine: float | None
    """None if the native runtime's own, stricter probe rejected the model."""
    speedup: float
    preprocessing: dict[str, Any]
    """Untyped, because decoding as `Preprocessing` would turn 1 into 1.0 and change the fingerprint."""
    unsupported: str = ""
    """The reason, if a setting kept the native runtime from running the model at all."""


def load_native(model: Model, threads: int, output: str = "") -> ImageEncoder | None:
    """Return `model` on the native runtime, or log why torch should run it and return None.

    `output` is the suffix of its spec, if any.
    """
    try:
        return _load_verified(model, threads, output)
    except InvalidValue as error:
        _log.warning("using torch instead of the native runtime: %s", error)
        return None


def _load_verified(model: Model, threads: int, output: str) -> ImageEncoder:
    """Load `model` on the native runtime if a trial, run once and saved, shows it to be lossless and faster than torch.

    Raises `NeedsFloat` or `InvalidValue` with the reason otherwise.
    """
    if not kernels.is_accelerated():
        raise InvalidValue("it needs the C extension and a CPU with SSSE3 or NEON")
    digests = sorted({*hash_variant(model), *hash_variant(model, output), *model.hash_files(model.processor_files)})
    inputs = (digests, output, _describe_software())
    path = get_cache_directory() / f"{sha256(repr(inputs).encode()).hexdigest()[:32]}.trial"
    trial = _read_trial(path) or _save_trial(path, _run_trial(model.directory, output))
    if trial.unsupported:
        raise InvalidValue(trial.unsupported)
    if trial.worst_cosine is None:
        raise NeedsFloat
    if trial.worst_cosine < LOSSLESS_COSINE:
        raise InvalidValue(f"its worst token has a cosine of {trial.worst_cosine:.5f}; {LOSSLESS_COSINE} is required")
    if trial.speedup < SPEEDUP_MIN:
        raise InvalidValue(f"it runs at {trial.speedup:.2f} times the speed of torch on this CPU")
    return open_native(model, trial, output, threads)


def open_native(model: Model, trial: Trial, output: str, threads: int) -> ImageEncoder:
    """Load `model` with the preprocessing that transformers found in `trial`."""
    fields: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in trial.preprocessing.items()
    }
    return NativeModel(model, output, Preprocessing(**fields)).open_lossless(threads, allow_float=False)


def _describe_software() -> list[str]:
    """Return everything besides the model that can change a trial's result."""
    parts = [recipes.LOSSLESS.fingerprint, platform.machine(), kernels.choose_kernel()]
    for package in ("torch", "transformers"):
        with suppress(PackageNotFoundError):
            parts.append(version(package))
    return parts


def _run_trial(directory: Path, output: str = "") -> Trial:
    """Compare the native runtime's accuracy and speed with torch in a subprocess.

    Raises `InvalidValue` if that fails.
    """
    _log.info("comparing runtimes for this model, which is needed only once")
    command = [*python_command("-m", f"{__package__}.runtime_trial"), str(directory), output]
    try:
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=TRIAL_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise InvalidValue(f"the comparison did not finish: {error}") from error
    if done.returncode:
        raise InvalidValue(done.stderr.strip().rpartition("\n")[2] or f"the comparison exited with {done.returncode}")
    return msgspec.json.decode(done.stdout, type=Trial)


def _read_trial(path: Path) -> Trial | None:
    """Return the saved trial, or None if it is missing or damaged."""
    with suppress(OSError, msgspec.DecodeError):
        checksum, _, body = (read_small_file(path, _TRIAL_BYTES_MAX) or b"").partition(b"\n")
        if checksum == sha256(body).hexdigest().encode():
            return msgspec.json.decode(body, type=Trial)
    return None


def _save_trial(path: Path, trial: Trial) -> Trial:
    body = msgspec.json.encode(trial)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_small_file(path, sha256(body).hexdigest().encode() + b"\n" + body)
    except OSError as error:
        _log.warning("cannot write %s, so the next start will compare the runtimes again: %s", path, error)
    return trial
