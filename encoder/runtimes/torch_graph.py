"""The torch backend, which runs unexported models and is the reference for the other runtimes."""

from __future__ import annotations

import torch
from torch import nn

from .graph import Array


class TorchGraph:
    """Adapts a torch module to the `Graph` interface. It sets eval mode and uses torch's global thread pool."""

    def __init__(self, module: nn.Module, *, is_bfloat16: bool = False) -> None:
        self._module = module.eval()
        self._is_bfloat16 = is_bfloat16

    def run(self, *inputs: Array) -> list[Array]:
        """Run inference and return all outputs as float32."""
        with torch.inference_mode(), torch.autocast("cpu", torch.bfloat16, enabled=self._is_bfloat16):
            result = self._module(*map(torch.from_numpy, inputs))
        outputs = result if isinstance(result, tuple) else (result,)
        return [output.float().numpy() for output in outputs]
