"""Checks that a node's image tokens come from the vision tower and the connector of a transformers model.

It compares samples of their weights, in any dtype. A removed tower is sampled from the model's files, so a change to
the tower alone would go unseen. If those files are gone, the caller's `encoder` is trusted.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from weakref import WeakKeyDictionary

import numpy as np
import torch
from huggingface_hub import constants
from numpy.typing import NDArray

from ...encoder.native.checkpoint import read_layout
from ...protocol import tile_notes
from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from ...protocol.features import Features

Samples: TypeAlias = dict[str, NDArray[np.float32]]

_DTYPES: Final = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
# The language model and the tower both have layers with these names, so an adapter for one usually reaches the other.
_SHARED_LAYERS: Final = ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj")
_TOWER_LAYERS: Final = (*_SHARED_LAYERS, "self_attn.out_proj", "mlp.fc1", "mlp.fc2", "layer_norm1", "layer_norm2")
_COMPARED_LAYERS: Final = (*_SHARED_LAYERS, "modality_projection.proj")
_KEEP: Final = "Keep the tower, or save the whole model in a new directory and load it from there."
_MERGE: Final = "Merge it into the whole model with merge_and_unload, save that model, and use it here and on a node."

# A checkpoint is read once for each model, because a later training may replace its files.
_checkpoints: WeakKeyDictionary[torch.nn.Module, list[Samples]] = WeakKeyDictionary()


def sample_weights(model: Any) -> Samples:
    """Return samples of the connector and, if it is loaded or on disk, of the tower, by their names in a note.

    Raises:
        InvalidValue: If the model is not supported, or no node could have the weights that it was trained with.
    """
    family = getattr(getattr(model, "config", None), "model_type", None)
    if family not in tile_notes.TILED_FAMILIES:
        raise InvalidValue(f"a model of type {family!a}, expected SmolVLM or Idefics3: use edgecache.cached(model)")
    # PEFT and torch.compile wrap the model, so the depth of this module varies.
    owner = next((module for module in model.modules() if "connector" in dict(module.named_children())), None)
    if owner is None or any(weight.is_meta for weight in owner.connector.parameters()):
        raise InvalidValue("the model has no connector, by which its features are recognized: remove only its tower")
    samples = {tile_notes.CONNECTOR: _sample_module(tile_notes.CONNECTOR, owner.connector)}
    tower: Any = getattr(owner, "vision_model", None)
    if hasattr(tower, "encoder") and tower.encoder.layers and not any(each.is_meta for each in tower.parameters()):
        samples[tile_notes.TOWER] = _sample_module(tile_notes.TOWER, tower)
    else:
        _check_adapters_spare_tower(model)
        samples |= _sample_saved_tower(model, owner)
    return samples


def check_weights(features: Features, samples: Mapping[str, NDArray[np.float32]], model_name: str) -> None:
    """Raise `InvalidValue` unless the weights from which `samples` were taken have made `features`."""
    note = features.note
    for part, ours in samples.items():
        if not tile_notes.differ_only_in_dtype(ours, np.asarray(note[part])):
            raise InvalidValue(
                f"the features of {features.key.encoder} come from another {part} than the model's. Run a node with "
                f"--encoder int8:{model_name or 'MODEL'}, and pass that encoder's name as encoder=. If you have "
                "changed the model since loading it, save it first, and give the node that directory."
            )


def _sample_module(part: str, module: torch.nn.Module) -> NDArray[np.float32]:
    for name, layer in module.named_modules():
        if type(layer).__module__.startswith("peft."):
            raise InvalidValue(f"the model's {part} has an adapter on {name}, which a node does not apply. {_MERGE}")
        if hasattr(layer, "in_features") and not _is_plain(getattr(layer, "weight", None)):
            raise InvalidValue(
                f"the model's {part} is quantized, so it cannot be compared with the encoder's. It never runs here, so "
                'quantize only model.model.text_model, or skip the modules "vision_model" and "connector".'
            )
    weights = dict(module.named_parameters())
    count = tile_notes.SAMPLE_VALUES[part]
    return np.concatenate([_read_start(weights[name], count) for name in tile_notes.order_tensors(weights)])


def _is_plain(weight: object) -> bool:
    return type(weight) is torch.nn.Parameter and weight.dtype in _DTYPES


def _read_start(weight: torch.Tensor, count: int) -> NDArray[np.float32]:
    first_row = weight.detach()[0] if weight.ndim > 1 else weight.detach()
    return first_row.flatten()[:count].float().cpu().numpy()


def _check_adapters_spare_tower(model: Any) -> None:
    """Raise `InvalidValue` if one of the model's PEFT adapters targets the tower that has been removed."""
    for adapter, config in getattr(model, "peft_config", {}).items():
        from peft.tuners.tuners_utils import check_target_module_exists

        names = ["embeddings.patch_embedding", "embeddings.position_embedding", "post_layernorm"]
        for index in range(model.config.vision_config.num_hidden_layers):
            names += [f"encoder.layers.{index}.{layer}" for layer in _TOWER_LAYERS]
        retrained = getattr(config, "modules_to_save", None) or ()
        for name in names:
            path = f"model.vision_model.{name}"
            is_target = getattr(config, "target_modules", None) and check_target_module_exists(config, path)
            if is_target or any(f".{module}." in f".{path}." for module in retrained):
                raise InvalidValue(
                    f"the adapter {adapter!a} also targets the tower that the model lacks. {_MERGE} If it was trained "
                    r'without a tower, limit its target_modules to the rest, as in ".*text_model.*\.(q|v)_proj".'
                )


def _sample_saved_tower(model: Any, owner: Any) -> Samples:
    """Return the sample of the tower in the model's checkpoint, or nothing if that is not on this device.

    A model does not record its revision or subfolder, so its checkpoint is recognized by the weights that remain.

    Raises:
        InvalidValue: If the model is none of the checkpoints, or could be several that have different towers.
    """
    if owner not in _checkpoints:
        _checkpoints[owner] = list(filter(None, map(_sample_checkpoint, _list_checkpoints(model.name_or_path))))
    if not _checkpoints[owner]:
        return {}
    towers = [saved[tile_notes.TOWER] for saved in _checkpoints[owner] if _has_weights(owner, saved)]
    if not towers:
        raise InvalidValue(
            f"the model differs from {model.name_or_path}, as after merging an adapter, and the tower that it "
            f"lacks may have changed too. {_KEEP}"
        )
    if not all(tile_notes.differ_only_in_dtype(towers[0], other) for other in towers):
        raise InvalidValue(f"{model.name_or_path} has several checkpoints that differ only in their towers. {_KEEP}")
    return {tile_notes.TOWER: towers[0]}


def _has_weights(owner: torch.nn.Module, saved: Samples) -> bool:
    for name, weight in owner.named_parameters():
        is_comparable = name in saved and _is_plain(weight) and not weight.is_meta
        if is_comparable and not tile_notes.differ_only_in_dtype(_read_start(weight, len(saved[name])), saved[name]):
            return False
    return True


def _list_checkpoints(name: str) -> list[Path]:
    """Return the directories on this device from which `from_pretrained(name)` may have loaded a model."""
    roots = [Path(name)]
    if not name or not roots[0].is_dir():
        roots = list((Path(constants.HF_HUB_CACHE) / f"models--{name.replace('/', '--')}").glob("snapshots/*"))
    return roots + [config.parent for root in roots for config in root.glob("*/config.json")]


def _sample_checkpoint(directory: Path) -> Samples:
    """Return samples of the checkpoint's tower, and of its `_COMPARED_LAYERS` by their names."""
    samples: Samples = {}
    count = tile_notes.SAMPLE_VALUES[tile_notes.TOWER]
    with suppress(OSError, ValueError):  # The files are gone, lack the tower or have quantized weights.
        layout = read_layout(directory)
        pieces = [layout.inside[name].read_start(count) for name in tile_notes.order_tensors(layout.inside)]
        samples[tile_notes.TOWER] = np.concatenate(pieces)
        for name, tensor in layout.beside.items():
            if name.removesuffix(".weight").endswith(_COMPARED_LAYERS):
                samples[name] = tensor.read_start(count)
    return samples
