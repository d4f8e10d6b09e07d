"""Names what turns pixels into features in a model: its code, its options, and its weights as they are in memory."""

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

# What else computes in a tower, such as an adapter or a user's hook, may do more than the weights say.
_KNOWN: Final = {"torch", "transformers", "bitsandbytes"}
# What a configuration says of itself, not of the features.
_OF_THE_FILE: Final = {"_name_or_path", "architectures", "dtype", "text_config", "torch_dtype", "transformers_version"}
# Values of each weight to compare before each use: a write to `weight.data` leaves no other trace.
_SAMPLE: Final = 8


class Unnameable(Exception):
    """Why the features of this tower cannot be told from those of another."""


@dataclass(frozen=True, slots=True)
class Tower:
    """One state of a model's tower and projector."""

    version: str
    """SHA-256 over all that features depend on, besides the pixels and the arguments of a call."""
    dtype: torch.dtype
    """The widest type of its weights: it sees no more of the pixels."""
    device: torch.device
    """Where its features come out."""


class Towers:
    """Knows the tower of a model that may change at any time: trained, quantised, merged or moved."""

    def __init__(self) -> None:
        self._mark: object = None
        self._tower: Tower | None = None

    def of(self, model: Any) -> Tower:
        """The present one. Reads all weights after a change, which takes about a second for each gigabyte."""
        mark = _mark(model)
        if self._tower is None or mark != self._mark:
            self._tower, self._mark = _named(model), mark
        return self._tower


def is_training(model: Any, pixels: Tensor) -> bool:
    """Whether the tower's features may be random, or are wanted with their gradients."""
    if any(part.training for part in _parts(model)):
        return True
    return torch.is_grad_enabled() and any(value.requires_grad for value in (pixels, *_weights(model)))


def digest_of(tensor: Tensor) -> bytes:
    """SHA-256 over type, shape and values."""
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)}\0".encode())
    digest.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.digest()


def _parts(model: Any) -> list[nn.Module]:
    """The modules between pixels and features: all but the language model."""
    words = model.get_decoder()
    return [part for part in model.children() if part is not words]


def _weights(model: Any) -> Iterator[Tensor]:
    yield from model.parameters(recurse=False)  # the end of a row of patches
    for part in _parts(model):
        yield from part.parameters()
        yield from part.buffers()


def _mark(model: Any) -> object:
    """Another one after each change of the tower."""
    for part in _parts(model):
        for layer in part.modules():
            _check_layer(layer)
    weights = list(_weights(model))
    for weight in weights:
        if weight.is_meta:
            raise Unnameable("its weights are not in memory (offloaded)")
        if weight.layout is not torch.strided or is_traceable_wrapper_subclass(weight):
            raise Unnameable(f"it has weights of type {type(weight).__name__}")
    samples: dict[torch.device, list[Tensor]] = {}
    for weight in weights:
        if weight.is_contiguous():
            step = max(1, weight.numel() // _SAMPLE)
            samples.setdefault(weight.device, []).append(weight.detach().view(-1)[::step].double())
    values = [torch.cat(some).cpu().numpy().tobytes() for some in samples.values()]
    changes = [(weight.data_ptr(), weight.dtype, 0 if weight.is_inference() else weight._version) for weight in weights]
    return options_of(model.config), changes, values


def _check_layer(layer: nn.Module) -> None:
    hooks = [*layer._forward_pre_hooks.values(), *layer._forward_hooks.values()]
    for code in (type(layer), vars(layer).get("forward", type(layer)), *hooks):
        if (origin := code.__module__).partition(".")[0] not in _KNOWN:
            raise Unnameable(f"{origin} takes part in it: {getattr(code, '__name__', code)}")


def options_of(config: Any) -> str:
    """The configuration, as far as features may depend on it."""

    def kept(value: Any) -> Any:
        if isinstance(value, dict):
            return {str(name): kept(inner) for name, inner in value.items() if name not in _OF_THE_FILE}
        return value

    return json.dumps(kept(config.to_dict()), sort_keys=True, default=str)


def _named(model: Any) -> Tower:
    weights: dict[str, Tensor] = dict(model.named_parameters(recurse=False))
    for number, part in enumerate(_parts(model)):
        weights |= {f"{number}.{name}": weight for name, weight in part.state_dict().items()}
    for name, weight in weights.items():
        if not isinstance(weight, torch.Tensor):
            raise Unnameable(f"it has a state that is no tensor: {name}")
    with ThreadPoolExecutor() as threads:
        digests = list(threads.map(digest_of, weights.values()))
    # Two releases of transformers may compute the same tower a little differently.
    whole = hashlib.sha256(f"{transformers.__version__} {type(model).__name__} {options_of(model.config)}\0".encode())
    for name, digest in zip(weights, digests, strict=True):
        whole.update(f"{name}\0".encode() + digest)
    floats = [weight.dtype for weight in weights.values() if weight.is_floating_point()]
    *_, last = _weights(model)
    return Tower(whole.hexdigest(), max(floats, key=lambda dtype: dtype.itemsize, default=torch.float32), last.device)
