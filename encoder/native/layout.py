"""Finds the vision tower among a checkpoint's tensors, whatever a team has built around it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ...protocol.errors import InvalidValue
from .tensor_file import StoredTensor, index_tensors
from .tensor_names import JOINT_FAMILIES, TOWER_PREFIXES, format_names, list_tower_modules, translate_name

COMPILED = "_orig_mod."  # `torch.compile` inserts this after the name of the module that it wraps.
_EMBEDDINGS = re.compile(r"(.*\.|)(embeddings\..+)")


@dataclass(frozen=True, slots=True)
class Layout:
    """A checkpoint's tensors, divided into those of the vision tower and the others."""

    family: str
    prefix: str
    """What precedes the names of the tower's tensors, such as `model.vit.`."""
    inside: dict[str, StoredTensor] = field(default_factory=dict)
    """The tower's tensors, without that prefix."""
    beside: dict[str, StoredTensor] = field(default_factory=dict)
    """The other tensors of the model that has the tower, such as `classifier.bias`, under their names in that model."""
    stored_names: dict[StoredTensor, str] = field(default_factory=dict)
    """Every tensor's name in its file."""

    @property
    def tensors(self) -> dict[str, StoredTensor]:
        """The tensors of the tower and of the modules beside it. If both have a name, it means the tower's."""
        return self.beside | self.inside


def find_tower(files: Iterable[Path], family: str) -> Layout:
    """Return the layout of a checkpoint. Raises `InvalidValue` if it has several towers, and none is the usual one."""
    stored = {name: tensor for path in files for name, tensor in index_tensors(path).items()}
    tensors = {}
    for name, tensor in stored.items():
        uncompiled = name.replace(COMPILED, "")
        tensors[uncompiled] = stored.get(uncompiled, tensor)
    prefix = _choose_prefix(tensors, family)
    parent = prefix
    for attribute in TOWER_PREFIXES:
        if f".{prefix}".endswith(f".{attribute}"):
            parent = prefix.removesuffix(attribute)
    layout = Layout(family, prefix, stored_names={tensor: name for name, tensor in stored.items()})
    modules = list_tower_modules(family)
    for name, tensor in tensors.items():
        short = name.removeprefix(prefix)
        # Without a parent model, a subclass's heads share the prefix of the tower's own modules.
        if name.startswith(prefix) and (parent != prefix or short.partition(".")[0] in modules):
            layout.inside[short] = tensor
        elif name.startswith(parent):
            short = name.removeprefix(parent).removeprefix(list_usual_prefixes(family)[0])
            if short not in layout.beside or tensor.path >= layout.beside[short].path:
                layout.beside[short] = tensor
    return layout


def list_usual_prefixes(family: str) -> list[str]:
    """Return the prefixes under which transformers looks for a vision tower, in our order of preference."""
    if family in JOINT_FAMILIES:
        return ["vision_model.", f"{family}.vision_model."]
    if family.endswith("_vision_model"):
        return ["vision_model.", ""]
    return [f"{family}.", ""]


def _choose_prefix(tensors: Mapping[str, StoredTensor], family: str) -> str:
    """Recognize towers by their patch embedding. A head may have norms and even blocks, but it reads no pixels."""
    files = {}
    for name, tensor in tensors.items():
        match = _EMBEDDINGS.fullmatch(name)
        if match and translate_name(match[2], family) == "stem.weight":
            files[match[1]] = tensor.path
    usual = list_usual_prefixes(family)
    if preferred := [prefix for prefix in usual if prefix in files]:
        return max(preferred, key=files.__getitem__)  # Of several whole checkpoints in a directory, the last one wins.
    if len(files) > 1:
        names = format_names(sorted(prefix.rstrip(".") or "the top level" for prefix in files))
        raise InvalidValue(f"its weights have several vision towers ({names}). Call save_pretrained on the one to run.")
    if files:
        return next(iter(files))
    # Another file may have the patch embedding.
    return usual[0] if any(name.startswith(usual[0]) for name in tensors) else ""
