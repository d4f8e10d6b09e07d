"""Detects results that contain part of a path, and so would be wrong for a copy of the file."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, Final

import numpy as np

from ...client.call_keys.containers import take_apart
from ...client.call_keys.hashing import DEPTH_MAX
from ...client.call_keys.standard_values import STANDARD_TYPES

# A larger array of integers is a mask or a list of tokens, which contains most small numbers by chance.
IDS_MAX: Final = 64
# A shorter word of a path counts only if it is a whole word in the result.
_EMBEDDED_CHARS_MIN: Final = 4
_WORD: Final = re.compile(r"[^\W\d_]+|\d+")
_NUMBER: Final = re.compile(r"\d{1,30}(?:\.\d{1,30})?")
_LONG_HEXADECIMAL: Final = re.compile(r"[0-9a-f]{17,255}", re.IGNORECASE)


def spell_paths(paths: Sequence[str]) -> list[str]:
    """Return each path as given, as an absolute path and with its symbolic links resolved."""
    spellings = list(paths)
    for path in paths:
        with suppress(OSError, ValueError):  # An upload's name may be anything.
            spellings += os.path.abspath(path), os.path.realpath(path)
    return spellings


def contains_path_part(result: object, paths: Sequence[str]) -> bool:
    """Return whether a text or number in `result` may come from one of `paths`. A coincidence counts too."""
    leaves = list(_find_leaves(result, 0)) if paths else []
    if not leaves:
        return False
    text, given = "\0".join(spell_paths(paths)).casefold(), "\0".join(paths)
    words = set(_WORD.findall(text))
    long_words = [word for word in words if len(word) >= _EMBEDDED_CHARS_MIN]
    numbers: set[float] = {int(digits) for digits in re.findall(r"\d{1,30}", given)}
    numbers |= {int(digits, 16) for digits in _LONG_HEXADECIMAL.findall(given)}
    numbers |= {int(digits) for digits in re.findall(r"\d{31,255}", given)}
    numbers |= {float(number) for number in _NUMBER.findall(given)}
    numbers |= {int("0" + "".join(re.findall(r"\d", os.path.basename(path)))[:30]) or -1 for path in paths} - {-1}
    for leaf, is_key in leaves:
        if isinstance(leaf, STANDARD_TYPES):  # A file's name can spell a date or a UUID in too many ways to check.
            return True
        if not isinstance(leaf, str):
            if leaf in numbers:
                return True
        elif leaf := leaf.casefold():
            is_substring = not is_key and leaf in text  # Keys such as "id" occur in many paths.
            if is_substring or not words.isdisjoint(_WORD.findall(leaf)) or any(word in leaf for word in long_words):
                return True
    return False


def _find_leaves(value: Any, depth: int, is_key: bool = False) -> Iterator[tuple[object, bool]]:
    """Yield the texts, numbers, times and UUIDs in `value`, each with whether it is the key of a mapping."""
    children: Sequence[Any] = ()
    if isinstance(value, Enum):
        children = value.name, value.value
    elif isinstance(value, str | bytes | os.PathLike):
        yield os.fsdecode(value), is_key
    elif type(value) in (int, float, *STANDARD_TYPES):
        yield value, is_key
    elif isinstance(value, np.ndarray | np.generic):
        if value.dtype.kind in "SU" or value.size <= (IDS_MAX if value.dtype.kind in "iu" else 1):
            children = value.ravel().tolist()
    elif (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.Tensor):
        if value.layout is torch.strided and value.numel() <= (1 if value.is_floating_point() else IDS_MAX):
            children = value.flatten().tolist()
    elif (pillow := sys.modules.get("PIL.Image")) is not None and isinstance(value, pillow.Image):
        children = [text for text in value.info.values() if isinstance(text, str)]
    elif (parts := take_apart(value)) is not None:
        container, children = parts
        for key in container.keys:
            yield from _find_leaves(key, depth + 1, is_key=True)
    for child in children if depth < DEPTH_MAX else ():
        yield from _find_leaves(child, depth + 1)
