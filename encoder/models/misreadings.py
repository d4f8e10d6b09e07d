"""Recognizes the directories from which a release read the wrong tensors.

Their stored entries are wrong, so they need new fingerprints, while every other directory must keep its own. This
module therefore repeats how those releases chose tensors, and must not follow changes to the reader.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from ...protocol.errors import InvalidValue
from ..native import checkpoint
from ..native.tensor_file import StoredTensor, index_tensors
from ..native.tensor_names import JOINT_FAMILIES, is_classic_name, strip_prefix, translate_name
from ..spec import POOLED_SUFFIX, PROJECTED_SUFFIX

# The tensors that each output reads besides the vision tower's.
_HEAD_PREFIXES = {
    "": (),
    POOLED_SUFFIX: ("head.", "post_layernorm.", "pooler."),
    PROJECTED_SUFFIX: ("head.", "post_layernorm.", "visual_projection.", "text_"),
}
TOWER_FIRST = ("tower first", b"")
"""Joins the digests of a directory in which a head's tensor was mistaken for the tower's."""


def mistook_backup_in_0_8(directory: Path, output: str) -> bool:
    """Return whether 0.8.0 read other values for `output`. It took each tensor from the last file that had it."""
    related = checkpoint.find_related_files(directory)
    if related == checkpoint.find_own_files(directory) or checkpoint.names_another_file(directory):
        return False
    try:
        own_first = _index_as_in_0_9(directory)
    except InvalidValue:  # Only transformers can run this model, and it reads the right files.
        return False
    last = _index_without_prefixes(related)
    return any(not own_first[name].has_same_values(last[name]) for name in _select_used(directory, own_first, output))


def list_files_read_in_0_9(directory: Path) -> list[Path]:
    used = {tensor.path for tensor in _index_as_in_0_9(directory).values()}
    return sorted(used.union(checkpoint.find_own_files(directory)))


def mistook_head_in_0_9(directory: Path, output: str) -> bool:
    """Return whether 0.9.0's own reader accepted the directory, and read other values for `output`."""
    try:
        released = _index_as_in_0_9(directory)
        correct = checkpoint.index_checkpoint(directory)
    except InvalidValue:
        return False
    family = checkpoint.detect_family(checkpoint.read_config(directory))
    if checkpoint.names_another_file(directory) or not all(is_classic_name(name, family) for name in released):
        return False
    before = {
        translate_name(name, family) or name: released[name] for name in _select_used(directory, released, output)
    }
    after = {translate_name(name, family) or name: correct[name] for name in _select_used(directory, correct, output)}
    if before.keys() != after.keys():
        return True
    if any(before[name].shape != after[name].shape for name in after if name.startswith("norm.")):
        return False  # It refused a head's norm of another width.
    return any(not after[name].has_same_values(before[name]) for name in after)


def misleads_transformers(directory: Path, output: str) -> bool:
    """Return whether `AutoModel` takes a head's tensor. Of `layernorm` and `vit.layernorm`, the first in order wins."""
    if checkpoint.names_another_file(directory):
        return False
    layout = checkpoint.read_layout(directory)
    if layout.family in JOINT_FAMILIES:  # Their towers keep the prefix.
        return False
    for name in layout.inside.keys() & layout.beside.keys():
        own = layout.inside[name]
        other = layout.beside[name]
        is_used = translate_name(name, layout.family) is not None or name.startswith(_HEAD_PREFIXES[output])
        if is_used and name < layout.prefix and not own.has_same_values(other):
            return True
    return False


def _index_without_prefixes(files: Iterable[Path]) -> dict[str, StoredTensor]:
    return {strip_prefix(name): tensor for path in files for name, tensor in index_tensors(path).items()}


def _index_as_in_0_9(directory: Path) -> dict[str, StoredTensor]:
    own = checkpoint.find_own_files(directory)
    tensors = _index_without_prefixes(own)
    others = _index_without_prefixes(path for path in checkpoint.find_related_files(directory) if path not in own)
    for name in _select_used(directory, others, ""):
        tensors.setdefault(name, others[name])
    return tensors


def _select_used(directory: Path, names: Iterable[str], output: str) -> list[str]:
    """Return those of transformers' tensor `names` on which `output` depends."""
    family = checkpoint.detect_family(checkpoint.read_config(directory))
    needed = checkpoint.list_needed_names(directory)
    used = []
    for name in names:
        is_head = name.startswith(_HEAD_PREFIXES[output]) and "position_ids" not in name
        if is_head or translate_name(name, family) in needed:
            used.append(name)
    return used
