"""Resolves `--device`. GPUs are detected in a subprocess, so that the caller does not pay for the imports."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from ..compat import python_command
from ..protocol.errors import EncoderUnavailable

AUTO, CPU = "auto", "cpu"
TORCH, LLAMA_CPP = "torch", "llama-cpp-python"
PROBE_TIMEOUT_S = 120.0
# NVIDIA cards, two generations of Jetson, WSL and AMD's ROCm, which torch also calls "cuda".
_DRIVER_FILES = ("/dev/nvidiactl", "/dev/nvgpu", "/dev/nvhost-gpu", "/dev/dxg", "/dev/kfd")
_LIBRARIES = {"gguf": LLAMA_CPP, "onnx": "onnxruntime"}  # The latter selects its device only with a model.
_PROBES = {
    TORCH: (
        "import torch; "
        "print('cuda' if torch.cuda.is_available() else 'mps' if torch.backends.mps.is_available() else '')"
    ),
    LLAMA_CPP: "from edgecache.encoder.runtimes.mtmd import find_gpu; print(find_gpu())",
}


def resolve_device(requested: str, library: str = TORCH) -> str:
    """Return "cpu", "cuda" or "mps". Raises `EncoderUnavailable` if a GPU was requested and `library` cannot use it."""
    if requested == CPU or (requested == AUTO and not _has_gpu_driver()):
        return CPU
    return choose_device(requested, _probe_gpu(library), library)


def check_available(requested: str, specs: Sequence[str]) -> None:
    """Raise `EncoderUnavailable` if the libraries that run these encoders cannot use the `requested` device."""
    libraries = {_LIBRARIES.get(spec.partition(":")[0], TORCH) for spec in specs} or {TORCH}
    for library in sorted(libraries & _PROBES.keys()):
        resolve_device(requested, library)


def choose_device(requested: str, gpu: str | None, library: str) -> str:
    """Like `resolve_device` for a `requested` GPU or "auto", given the kind of `gpu` that `library` has found."""
    if requested not in (AUTO, gpu):
        raise EncoderUnavailable(
            f"--device {requested} is not available. Install the GPU's driver and a build of {library} that supports "
            "it, or use --device cpu."
        )
    return gpu or CPU


def _has_gpu_driver() -> bool:
    return sys.platform == "darwin" or any(Path(path).exists() for path in _DRIVER_FILES)


def _probe_gpu(library: str) -> str | None:
    command = python_command("-c", _PROBES[library])
    try:
        probe = subprocess.run(command, input="", capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=True)
    except (OSError, subprocess.SubprocessError):
        return None
    return next((word for word in probe.stdout.split()[-1:] if word in ("cuda", "mps")), None)
