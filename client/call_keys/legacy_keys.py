"""Finds the results that earlier releases stored for a function, whose keys did not link them to their images."""

from __future__ import annotations

import io
import os
import sys
from collections import UserDict
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from .containers import take_apart
from .hashing import DEPTH_MAX, Unhashable, hash_value
from .image_arguments import MEDIA_SUFFIX, describe_exif_edits, identify_path, is_pending, read_all
from .torch_mode import TorchMode


def hash_legacy_call(inputs: list[Any], options: list[Any], mode: TorchMode) -> list[bytes]:
    """Return the digest that each input had. Raises `Unhashable` if the call was not cacheable."""
    options_digest = hash_value([_describe(options, 0), *mode])
    return [hash_value([options_digest, hash_value([_describe(value, 0), *mode])]) for value in inputs]


def hash_legacy_calls_of_file(path: str) -> list[bytes]:
    """Return the digests of the calls that had a file as their only argument, alone or in a list."""
    calls = [((path,), False), ([path], True)]
    with suppress(Unhashable):
        return [
            digest
            for mode in (TorchMode(is_grad_enabled=True), TorchMode(is_grad_enabled=False))
            for value, is_batched in calls
            for digest in hash_legacy_call([value], [is_batched, (), {}], mode)
        ]
    return []


def _describe(value: Any, depth: int) -> object:
    if depth >= DEPTH_MAX:
        raise Unhashable("an argument is nested too deeply")
    if isinstance(value, str | os.PathLike):
        if not os.path.isfile(path := os.fsdecode(value)):
            return value
        is_media = MEDIA_SUFFIX.fullmatch(os.path.splitext(path)[1])
        is_bare = isinstance(value, str) and not os.path.dirname(path) and not is_media
        return "file", identify_path(path).digests[0], value if is_bare else None
    if (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.Tensor):
        return "tensor", value.device, value
    if (pillow := sys.modules.get("PIL.Image")) is not None and isinstance(value, pillow.Image) and is_pending(value):
        return _reopen(pillow, value)
    labels: object = None
    if isinstance(value, SimpleNamespace | UserDict):
        children = [vars(value)]
    elif type(value) in (set, frozenset):
        children = list(value)
    elif (parts := take_apart(value)) is not None:
        container, children = parts
        labels = container.keys, container.attributes
    elif getattr(getattr(value, "dtype", None), "kind", None) == "U":
        children = [value.tolist()]
    else:
        return value
    return "container", type(value).__qualname__, labels, *(_describe(child, depth + 1) for child in children)


def _reopen(pillow: Any, image: Any) -> Any:
    """Return a twin of an undecoded image, so that hashing its pixels leaves the caller's image as it is."""
    try:
        twin = pillow.open(io.BytesIO(read_all(image.fp)))
        twin.draft(image.mode, image.size)
        is_edited = describe_exif_edits(image) is not None
    except Exception as error:
        raise Unhashable(f"cannot read a PIL image: {error}") from None
    if (twin.mode, twin.size) != (image.mode, image.size) or is_edited or twin.tell() != image.tell():
        raise Unhashable("the image has been modified")
    twin.info = dict(image.info)
    return twin
