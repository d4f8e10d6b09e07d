"""The ONNX Runtime backend. Without torch, a process needs a third of the memory and a third of the startup time."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

import onnxruntime

from ...common.extras import install_command
from ...compat import file_sha256
from ...protocol.errors import InvalidValue
from ..allotment import interrupt_on_cancel
from .graph import Array
from .onnx_weights import Content, open_weight_files

# Prefer a GPU if this onnxruntime build supports one, and fall back to the CPU.
_PROVIDERS = ("TensorrtExecutionProvider", "CUDAExecutionProvider", "CPUExecutionProvider")
# NVIDIA libraries otherwise round float32 to 10 bits of mantissa, which a lossless export was not verified with.
os.environ.setdefault("NVIDIA_TF32_OVERRIDE", "0")


class OnnxGraph:
    """An ONNX Runtime inference session."""

    def __init__(
        self, model: bytes | str, threads: int, nbytes: int | None = None, weights: Mapping[str, Content] | None = None
    ) -> None:
        """Load a model from bytes or a path. `nbytes` is the file size to report in errors.

        Raises `InvalidValue` if the model is invalid or uses a file whose content is not in `weights`.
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
        if weights:
            _add_weight_files(options, weights)
        available = onnxruntime.get_available_providers()
        try:
            self._session: Any = onnxruntime.InferenceSession(
                model, options, providers=[provider for provider in _PROVIDERS if provider in available]
            )
        except Exception as error:  # ONNX Runtime's exceptions have no common base class.
            if weights:
                raise InvalidValue(
                    f"the model cannot be loaded with the weights in {min(weights)!a}: {error}"
                ) from error
            size = len(model) if nbytes is None else nbytes
            raise InvalidValue(f"{size} bytes are not a self-contained ONNX model: {error}") from error
        if weights:  # After a GPU error, the runtime would load the model again from buffers that have been freed.
            self._session.disable_fallback()
        self._names = [node.name for node in self._session.get_inputs()]

    @classmethod
    def from_file(
        cls, path: Path, threads: int, check: Callable[[bytes], None] = lambda digest: None
    ) -> tuple[OnnxGraph, bytes]:
        """Load a model file and return the session and a SHA-256 digest of the file and its weight files.

        `check` receives the digest before the model is parsed and may raise to reject it. On Linux, the runtime reads
        the file directly, because a second copy would take a fifth of a small encoder's memory.

        Raises:
            OSError: If the file cannot be read.
            InvalidValue: If the model is invalid or changes while it is being read.
            EncoderUnavailable: If its weight files change meanwhile.
        """
        with path.open("rb") as file:
            before = os.fstat(file.fileno())
            with open_weight_files(path, file) as weights:
                digest = _combine_digests(file_sha256(file), weights)
                check(digest)
                # Opening by descriptor is safe against renames and prevents loading weights from adjacent files.
                link = f"/proc/self/fd/{file.fileno()}"
                file.seek(0)
                model = link if os.path.exists(link) else file.read()  # Only Linux has the link.
                graph = cls(model, threads, before.st_size, weights)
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


def _add_weight_files(options: Any, weights: Mapping[str, Content]) -> None:
    """Make the runtime copy the bytes that were hashed. It would keep the files mapped, which `cp` could change."""
    if not hasattr(options, "add_external_initializers_from_files_in_memory"):
        raise InvalidValue(
            f"onnxruntime {onnxruntime.__version__} is too old for weights in a separate file. Export the model "
            "with external_data=False, or upgrade the runtime, which needs Python 3.11 or later: "
            f"{install_command('onnx')} --upgrade"
        )
    contents = list(weights.values())
    options.add_external_initializers_from_files_in_memory(list(weights), contents, list(map(len, contents)))


def _combine_digests(model_digest: bytes, weights: Mapping[str, Content]) -> bytes:
    if not weights:
        return model_digest
    return sha256(model_digest + b"".join(sha256(content).digest() for content in weights.values())).digest()
