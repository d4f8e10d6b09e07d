"""Resolves `--device`. GPUs are detected in a subprocess, so that the caller does not pay for importing torch."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from ..compat import python_command
from ..protocol.errors import EncoderUnavailable

AUTO, CPU = "auto", "cpu"
PROBE_TIMEOUT_S = 120.0
# NVIDIA cards, two generations of Jetson, WSL and AMD's ROCm, which torch also calls "cuda".
_DRIVER_FILES = ("/dev/nvidiactl", "/dev/nvgpu", "/dev/nvhost-gpu", "/dev/dxg", "/dev/kfd")
_PROBE = (
    "import torch; print('cuda' if torch.cuda.is_available() else 'mps' if torch.backends.mps.is_available() else '')"
)


def resolve_device(requested: str) -> str:
    """Return "cpu", "cuda" or "mps". Raises `EncoderUnavailable` if a GPU was requested and torch cannot use it."""
    if requested == CPU or (requested == AUTO and not _has_gpu_driver()):
        return CPU
    gpu = _probe_gpu()
    if requested not in (AUTO, gpu):
        raise EncoderUnavailable(
            f"--device {requested} is not available. Install the GPU's driver and a build of torch that supports it, "
            "or use --device cpu."
        )
    return gpu or CPU


def _has_gpu_driver() -> bool:
    return sys.platform == "darwin" or any(Path(path).exists() for path in _DRIVER_FILES)


def _probe_gpu() -> str | None:
    command = python_command("-c", _PROBE)
    try:
        probe = subprocess.run(command, input="", capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=True)
    except (OSError, subprocess.SubprocessError):
        return None
    return next((word for word in probe.stdout.split()[-1:] if word in ("cuda", "mps")), None)
