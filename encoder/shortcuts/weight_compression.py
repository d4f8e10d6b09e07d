"""Weight compression that preserves tensor shapes: INT4 quantization and sparsity masks.

Grouped INT4 shrinks files to about an eighth. Sparsity gives no speedup on a CPU, because a dense matmul does not skip
zeros. `python -m benchmarks.sparse` measures this.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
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


def magnitude_mask(weight: Tensor, fraction: float) -> Tensor:
    """Return a mask that is false for the `fraction` of the weights with the smallest magnitudes."""
    count = int(fraction * weight.numel())
    if not count:
        return torch.ones_like(weight, dtype=torch.bool)
    threshold = weight.abs().flatten().kthvalue(count).values
    return weight.abs() > threshold


def two_of_four_mask(weight: Tensor) -> Tensor:
    """Return a mask that keeps the two largest of every four input weights (NVIDIA's 2:4 sparsity)."""
    fours = weight.abs().view(weight.shape[0], -1, 4)
    best = fours.topk(2, dim=-1).indices
    return torch.zeros_like(fours, dtype=torch.bool).scatter(-1, best, True).view(weight.shape)


def block_mask(weight: Tensor, fraction: float, side: int = 16) -> Tensor:
    """Return a mask that drops the `fraction` of `side` × `side` blocks with the lowest norms. Partial blocks stay."""
    rows, columns = (length // side * side for length in weight.shape)
    blocks = weight[:rows, :columns].reshape(rows // side, side, columns // side, side)
    stays = magnitude_mask(blocks.square().sum(dim=(1, 3)), fraction)
    mask = torch.ones_like(weight, dtype=torch.bool)
    mask[:rows, :columns] = stays[:, None, :, None].expand_as(blocks).reshape(rows, columns)
    return mask


def apply_mask(model: nn.Module, mask: Callable[[Tensor], Tensor]) -> nn.Module:
    """Return a copy whose linear weights are zero wherever `mask(weight)` is false."""
    copied = deepcopy(model)
    for layer in iter_linear_layers(copied):
        with torch.no_grad():
            layer.weight *= mask(layer.weight)
    return copied


def quantize_int4(model: nn.Module) -> nn.Module:
    """Return a copy with every linear layer replaced by an `Int4Linear`."""
    copied = deepcopy(model)
    for module in list(copied.modules()):
        for name, layer in list(module.named_children()):
            if isinstance(layer, nn.Linear):
                setattr(module, name, Int4Linear(layer))
    return copied


def iter_linear_layers(model: nn.Module) -> Iterator[nn.Linear]:
    """Iterate over all linear layers in the model, including nested ones."""
    return (module for module in model.modules() if isinstance(module, nn.Linear))


def measure_sparsity(model: nn.Module) -> float:
    """Return the fraction of the linear layers' weights that are zero."""
    layers = list(iter_linear_layers(model))
    return sum(float((layer.weight == 0).sum()) for layer in layers) / sum(layer.weight.numel() for layer in layers)
