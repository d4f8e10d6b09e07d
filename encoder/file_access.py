"""Opens a model's files, and gives the cause and the remedy if one cannot be used."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, TypeVar

import msgspec

from ..protocol.errors import InvalidValue

SETTINGS_BYTES_MAX = 64 * 1024**2  # A classifier's config.json lists each of its labels twice.
_LFS_POINTER = b"version https://git-lfs.github.com/spec/"
_HIDDEN_FROM_SERVICE = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # By ProtectHome and PrivateTmp.
_SAVE_AGAIN = "Correct it, or save the model again."

_T = TypeVar("_T")


def check_visible(path: Path) -> None:
    """Raise `InvalidValue` unless `path` exists, and this process may enter the directories that lead to it."""
    try:
        path.stat()
    except OSError as error:
        target = Path(os.path.realpath(path))
        sentences = [f"{target}: {str(error.strerror).lower()}."]
        for root in _HIDDEN_FROM_SERVICE:
            if target.is_relative_to(root):
                sentences.append(f"If this is the service, which cannot see {root}, copy the model to /srv.")
        if not isinstance(error, PermissionError):
            sentences.insert(1, "Check the path, and that its drive is mounted.")
        elif str(_find_last_visible(target)) not in _HIDDEN_FROM_SERVICE:  # No chmod would open the sandbox.
            sentences.append(_suggest_access(target))
        raise InvalidValue(" ".join(sentences)) from error


@contextmanager
def explain_permissions(path: Path, model_directory: Path | None = None) -> Iterator[None]:
    """Turn a `PermissionError` for `path` into `InvalidValue`. The remedy covers all of `model_directory`."""
    try:
        yield
    except PermissionError as error:
        remedy = _suggest_access(Path(os.path.realpath(path)), model_directory)
        raise InvalidValue(f"no permission to read {path.name}. {remedy}") from error


def _suggest_access(target: Path, model_directory: Path | None = None) -> str:
    if model_directory is not None and target.is_relative_to(model_directory):
        arguments = ["-R", "a+rX", str(model_directory)]
    elif os.path.exists(target):
        arguments = ["a+rX", str(target)]
    else:
        arguments = ["a+x", str(_find_last_visible(target))]
    return f"Give the node's group access, or run: sudo chmod {shlex.join(arguments)}"


def _find_last_visible(target: Path) -> Path:
    """Return the directory on the way to `target` that this user may not enter."""
    return next(filter(os.path.exists, target.parents), target.parent)


@contextmanager
def open_model_file(path: Path, model_directory: Path | None = None) -> Iterator[BinaryIO]:
    """Open `path` for reading. Raises `InvalidValue` if it is unreadable, or is only Git's stand-in for the file."""
    try:
        with explain_permissions(path, model_directory), path.open("rb") as file:
            if file.read(len(_LFS_POINTER)) == _LFS_POINTER:
                raise InvalidValue(f"{path.name} is only a Git LFS pointer. Run git lfs pull in the model's clone.")
            file.seek(0)
            yield file
    except OSError as error:
        raise InvalidValue(f"{path} cannot be read: {error.strerror or error}") from error


def check_settings_size(path: Path) -> None:
    """Raise `InvalidValue` if parsing the file at `path` could exhaust the memory."""
    size_bytes = path.stat().st_size
    if size_bytes > SETTINGS_BYTES_MAX:
        raise InvalidValue(
            f"{path.name} has {size_bytes:,} bytes; the limit is {SETTINGS_BYTES_MAX >> 20} MiB. {_SAVE_AGAIN}"
        )


def read_json(path: Path, expected: type[_T]) -> _T:
    """Return the content of a settings file. Raises `InvalidValue` if it is unreadable, oversized or malformed."""
    with open_model_file(path) as file:
        check_settings_size(path)
        content = file.read(os.fstat(file.fileno()).st_size)
    try:
        return msgspec.json.decode(content, type=expected)
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        remedy = _SAVE_AGAIN
        if json.detect_encoding(content) != "utf-8":
            remedy = "Save it as UTF-8 without a byte order mark."
        raise InvalidValue(f"{path.name} cannot be read: {error}. {remedy}") from error


def convert_whole_floats(value: Any) -> Any:
    """Return a setting with 224 in place of 224.0, also inside a list or a dictionary."""
    if isinstance(value, dict):
        return {name: convert_whole_floats(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(convert_whole_floats, value))
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return value
