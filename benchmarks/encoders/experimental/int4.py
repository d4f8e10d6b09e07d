"""Grouped INT4 quantization, which shrinks the weights to about an eighth."""

from __future__ import annotations

from copy import deepcopy

import torch
from torch import Tensor, nn

GROUP_SIZE = 32  # Weights per scale, which gives 4.5 bits per weight in total.


class Int4Linear(nn.Module):
    """A linear layer with packed 4-bit weights and one float16 scale per `GROUP_SIZE` weights.

    The weights are expanded to float32 on every call, so this saves memory but not time.
    """

    packed: Tensor
    scales: Tensor

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.shape = tuple(layer.weight.shape)
        packed, scales = pack_int4(layer.weight.detach())
        self.register_buffer("packed", packed)
        self.register_buffer("scales", scales)
        self.bias = layer.bias

    def forward(self, tokens: Tensor) -> Tensor:
        weight = unpack_int4(self.packed, self.scales, self.shape)
        return nn.functional.linear(tokens, weight, self.bias)


def pack_int4(weight: Tensor) -> tuple[Tensor, Tensor]:
    """Quantize weights (out, in) to packed bytes (groups, GROUP_SIZE / 2) and float16 scales (groups,).

    The last group is padded with zeros.
    """
    flat = weight.flatten()
    flat = nn.functional.pad(flat, (0, -len(flat) % GROUP_SIZE)).view(-1, GROUP_SIZE)
    scales = (flat.abs().amax(dim=1) / 7).clamp(min=6e-8).to(torch.float16)  # float16's smallest positive number
    quantized = (flat / scales[:, None].float()).round().clamp(-8, 7).to(torch.int8) + 8  # 0 to 15
    low, high = quantized[:, ::2].to(torch.uint8), quantized[:, 1::2].to(torch.uint8)
    return low | (high << 4), scales


def unpack_int4(packed: Tensor, scales: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Dequantize the result of `pack_int4` to float32 weights of `shape`."""
    quantized = torch.stack([packed & 15, packed >> 4], dim=2).flatten(1).float() - 8
    flat = (quantized * scales[:, None].float()).flatten()
    return flat[: shape[0] * shape[1]].view(shape)


def quantize_int4(model: nn.Module) -> nn.Module:
    """Return a copy with every linear layer replaced by an `Int4Linear`."""
    copied = deepcopy(model)
    for module in list(copied.modules()):
        for name, layer in list(module.named_children()):
            if isinstance(layer, nn.Linear):
                setattr(module, name, Int4Linear(layer))
    return copied
