"""The runtime-independent interface to a loaded model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from ...common.extras import install_command
from ...compat import StrEnum
from ...protocol.errors import InvalidValue

Array = NDArray[np.float32]


class Runtime(StrEnum):
    """An inference library."""

    TORCH = "torch"
    ONNX = "onnx"
    OPENVINO = "openvino"


class Graph(Protocol):
    """A loaded model. `run` takes and returns arrays in the order of the model's inputs and outputs."""

    def run(self, *inputs: Array) -> list[Array]: ...


@contextmanager
def require_extra(extra: str) -> Iterator[None]:
    """Convert a `ModuleNotFoundError` in the block to an `InvalidValue` that names the pip extra to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        raise InvalidValue(f"{error.name} is not installed: {install_command(extra)}") from error
