"""Fingerprints the vision tower of a transformers model by its code, configuration and in-memory weights."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import torch
import transformers
from torch import nn
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

if TYPE_CHECKING:
    from torch import Tensor

# Code from other packages, such as an adapter or a user's hook, may change the output without changing the weights.
_KNOWN_PACKAGES: Final = {"torch", "transformers", "bitsandbytes"}
# Configuration keys that do not affect image features.
_IGNORED_CONFIG_KEYS: Final = {
    "_name_or_path",
    "architectures",
    "dtype",
    "text_config",
    "torch_dtype",
    "transformers_version",
}
# The number of values per weight to compare before each use, because a write to `weight.data` leaves no other trace.
_SAMPLES_PER_WEIGHT: Final = 8


class UncacheableModel(Exception):
    """The vision tower cannot be fingerprinted, so its features could be confused with those of another model."""


@dataclass(frozen=True, slots=True)
class TowerIdentity:
    """Identifies one state of a model's vision tower and projector."""

    version: str
    """A SHA-256 of everything that the features depend on, except the pixels and the call's arguments."""
    dtype: torch.dtype
    """The widest dtype among the weights, which bounds the precision of the pixels that the tower sees."""
    device: torch.device
    """The device of the output features."""


class TowerTracker:
    """Caches the identity of a vision tower that may be trained, quantized, merged or moved at any time.

    Instances are pickled with the model, so the attribute names must stay the same.
    """

    def __init__(self) -> None:
        self._mark: object = None
        self._tower: TowerIdentity | None = None

    def identify(self, model: Any) -> TowerIdentity:
        """Return the current identity of the model's vision tower. Raises `UncacheableModel` if it has none.

        After a change, all weights are hashed again, which takes about a second per gigabyte.
        """
        signature = _change_signature(model)
        if self._tower is None or signature != self._mark:
            self._tower, self._mark = _compute_identity(model), signature
        return self._tower


def is_training(model: Any, pixels: Tensor) -> bool:
    """Return whether the vision tower is in training mode, where its output may be random, or needs gradients."""
    if any(part.training for part in _vision_modules(model)):
        return True
    return torch.is_grad_enabled() and any(value.requires_grad for value in (pixels, *_iter_weights(model)))


def hash_tensor(tensor: Tensor) -> bytes:
    """Return the SHA-256 of the tensor's dtype, shape and values."""
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)}\0".encode())
    digest.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.digest()


def _vision_modules(model: Any) -> list[nn.Module]:
    """Return the model's child modules except the language model."""
    decoder = model.get_decoder()
    return [module for module in model.children() if module is not decoder]


def _iter_weights(model: Any) -> Iterator[Tensor]:
    """Yield every parameter and buffer that can affect image features."""
    yield from model.parameters(recurse=False)  # The embedding that marks the end of a row of patches.
    for part in _vision_modules(model):
        yield from part.parameters()
        yield from part.buffers()


def _change_signature(model: Any) -> object:
    """Return a cheap signature that changes when the vision tower does.

    Raises `UncacheableModel` if the tower has unknown code, offloaded weights or unsupported tensor types.
    """
    for module in _vision_modules(model):
        for layer in module.modules():
            _check_layer(layer)
    weights = list(_iter_weights(model))
    for weight in weights:
        if weight.is_meta:
            raise UncacheableModel("its weights are not in memory (offloaded)")
        if weight.layout is not torch.strided or is_traceable_wrapper_subclass(weight):
            raise UncacheableModel(f"it has weights of type {type(weight).__name__}")
    samples: dict[torch.device, list[Tensor]] = {}
    for weight in weights:
        if weight.is_contiguous():
            step = max(1, weight.numel() // _SAMPLES_PER_WEIGHT)
            samples.setdefault(weight.device, []).append(weight.detach().view(-1)[::step].double())
    values = [torch.cat(tensors).cpu().numpy().tobytes() for tensors in samples.values()]
    changes = [(weight.data_ptr(), weight.dtype, 0 if weight.is_inference() else weight._version) for weight in weights]
    return serialize_config(model.config), changes, values


def _check_layer(layer: nn.Module) -> None:
    """Raise `UncacheableModel` if the layer's class, `forward` method or hooks come from an unknown package."""
    hooks = [*layer._forward_pre_hooks.values(), *layer._forward_hooks.values()]
    for code in (type(layer), vars(layer).get("forward", type(layer)), *hooks):
        if (origin := code.__module__).partition(".")[0] not in _KNOWN_PACKAGES:
            raise UncacheableModel(f"it runs code from {origin}: {getattr(code, '__name__', code)}")


def serialize_config(config: Any) -> str:
    """Return canonical JSON for the parts of `config` that may affect image features."""

    def prune(value: Any) -> Any:
        if isinstance(value, dict):
            return {str(name): prune(inner) for name, inner in value.items() if name not in _IGNORED_CONFIG_KEYS}
        return value

    return json.dumps(prune(config.to_dict()), sort_keys=True, default=str)


def _compute_identity(model: Any) -> TowerIdentity:
    """Hash the vision tower's weights and configuration and return its identity.

    Raises `UncacheableModel` if its state contains anything other than tensors.
    """
    weights: dict[str, Tensor] = dict(model.named_parameters(recurse=False))
    for number, module in enumerate(_vision_modules(model)):
        weights |= {f"{number}.{name}": weight for name, weight in module.state_dict().items()}
    for name, weight in weights.items():
        if not isinstance(weight, torch.Tensor):
            raise UncacheableModel(f"its state contains a value that is not a tensor: {name}")
    with ThreadPoolExecutor() as threads:
        digests = list(threads.map(hash_tensor, weights.values()))
    # Two releases of transformers may compute the same tower a little differently.
    hasher = hashlib.sha256(
        f"{transformers.__version__} {type(model).__name__} {serialize_config(model.config)}\0".encode()
    )
    for name, digest in zip(weights, digests, strict=True):
        hasher.update(f"{name}\0".encode() + digest)
    floats = [weight.dtype for weight in weights.values() if weight.is_floating_point()]
    *_, last = _iter_weights(model)
    return TowerIdentity(
        hasher.hexdigest(), max(floats, key=lambda dtype: dtype.itemsize, default=torch.float32), last.device
    )
