"""The ONNX Runtime backend. Without torch, a process needs a third of the memory and a third of the startup time."""

from __future__ import annotations

import os
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

import onnxruntime

from ...compat import file_sha256
from ...protocol.errors import InvalidValue
from ..allotment import interrupt_on_cancel
from .graph import Array

# Prefer a GPU if this onnxruntime build supports one, and fall back to the CPU.
_PROVIDERS = ("TensorrtExecutionProvider", "CUDAExecutionProvider", "CPUExecutionProvider")
# NVIDIA libraries otherwise round float32 to 10 bits of mantissa, which a lossless export was not verified with.
os.environ.setdefault("NVIDIA_TF32_OVERRIDE", "0")


class OnnxGraph:
    """An ONNX Runtime inference session."""

    def __init__(self, model: bytes | str, threads: int, nbytes: int | None = None) -> None:
        """Load a model from bytes or a path. `nbytes` is the file size to report in errors.

        Raises `InvalidValue` if the model is invalid or uses external weight files.
        """
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        options.inter_op_num_threads = 1
        options.log_severity_level = 3
        # Spin-waiting would take CPU time from other processes.
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        # Without VNNI, x86 saturates on INT8 weights beyond ±64, which older exports and third-party files have. This
        # selects an exact kernel for such weights, so that the file gives the same features as on other CPUs.
        options.add_session_config_entry("session.x64quantprecision", "1")
        available = onnxruntime.get_available_providers()
        try:
            self._session: Any = onnxruntime.InferenceSession(
                model, options, providers=[provider for provider in _PROVIDERS if provider in available]
            )
        except Exception as error:  # ONNX Runtime's exceptions have no common base class.
            size = len(model) if nbytes is None else nbytes
            raise InvalidValue(f"{size} bytes are not a self-contained ONNX model: {error}") from error
        self._names = [node.name for node in self._session.get_inputs()]

    @classmethod
    def from_file(
        cls, path: Path, threads: int, check: Callable[[bytes], None] = lambda digest: None
    ) -> tuple[OnnxGraph, bytes]:
        """Load a model file and return the session and the file's SHA-256 digest.

        `check` receives the digest before the model is parsed and may raise to reject it. On Linux, the runtime reads
        the file directly, because a second copy would take a fifth of a small encoder's memory.

        Raises:
            OSError: If the file cannot be read.
            InvalidValue: If the model is invalid or changes while it is being read.
        """
        with path.open("rb") as file:
            before = os.fstat(file.fileno())
            digest = file_sha256(file)
            # Opening by descriptor is safe against renames and prevents loading weights from adjacent files.
            link = f"/proc/self/fd/{file.fileno()}"
            if not os.path.exists(link):  # Not Linux.
                model = path.read_bytes()
                check(sha256(model).digest())
                return cls(model, threads), sha256(model).digest()
            check(digest)
            graph = cls(link, threads, before.st_size)
            after = os.fstat(file.fileno())
        if (before.st_mtime_ns, before.st_size) != (after.st_mtime_ns, after.st_size):
            raise InvalidValue(f"{path.name} was changed while it was read")
        return graph, digest

    @property
    def metadata(self) -> dict[str, str]:
        """The custom metadata embedded in the model."""
        return dict(self._session.get_modelmeta().custom_metadata_map)

    @property
    def providers(self) -> list[str]:
        """The active execution providers in order of preference, with any GPU first."""
        return list(self._session.get_providers())

    @property
    def inputs(self) -> list[tuple[str, list[int | str | None]]]:
        """The name and shape of each input. A dynamic dimension is a string or None."""
        return [(node.name, list(node.shape)) for node in self._session.get_inputs()]

    @property
    def outputs(self) -> list[str]:
        """The name of each output."""
        return [node.name for node in self._session.get_outputs()]

    def run(self, *inputs: Array) -> list[Array]:
        """Run inference and return all outputs. A canceled encode stops at the next operator."""
        options = onnxruntime.RunOptions()
        options.log_severity_level = 4  # A termination would be logged as an error. Real errors are raised anyway.

        def terminate() -> None:
            options.terminate = True

        with interrupt_on_cancel(terminate):
            outputs: list[Array] = self._session.run(None, dict(zip(self._names, inputs, strict=True)), options)
        return outputs
