"""Builds the cache keys of a plain function's arguments, identifying files and images by their contents."""

from __future__ import annotations

import argparse
import functools
import logging
import os
import re
import stat
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import Any, Final

from ...client.call_keys.bytecode import is_library, package_of
from ...client.call_keys.containers import take_apart
from ...client.call_keys.hashing import DEPTH_MAX, Unhashable, hash_value, is_inert, is_pure_python
from ...client.call_keys.image_arguments import MEDIA_SUFFIX, Source, identify_object, identify_path
from ...client.call_keys.torch_mode import TorchMode
from ...compat import object_state
from .contents import identify_weight_files
from .native_models import HiddenContents, describe_native_model, is_native_model

# A word that names a directory with more entries than this bypasses the cache.
DIRECTORY_ENTRIES_MAX: Final = 10_000
WARNINGS_MAX: Final = 64

_URL: Final = re.compile(r"[a-z][a-z0-9+.-]{1,20}://", re.IGNORECASE)
_SCALARS: Final = frozenset({type(None), bool, int, float})
# Their image transforms and processors are fingerprinted like models.
_PREPROCESSING_PACKAGES: Final = frozenset({"open_clip", "timm", "torchvision", "transformers"})
_REMEDY: Final = "pass key= or ignore= to cached(), or, if it is a method's instance, name that parameter self"
_BIND: Final = "Wrap the bound method instead, as in cached(instance.method, name=..., version=...)."

_log = logging.getLogger(__name__)
_tokens: dict[int, bytes] = {}  # By the ID of a live object.


class ArgumentKey:
    """The digest of a nested argument, and the images in it. The constructor raises `Unhashable`.

    With `describe_opaque`, the value is a model or a user's own key. URLs and the names of missing files are then
    plain text, and that function describes the objects that cannot be hashed.
    """

    def __init__(self, value: object, mode: TorchMode, describe_opaque: Callable[[Any], object] | None = None) -> None:
        self._value, self._mode, self._describe_opaque = value, mode, describe_opaque
        self._sources: dict[int | str, Source] = {}  # By path, or by the ID of an object in `_identified`.
        self._identified: list[object] = []
        self.names_directory = False
        self.path_types: dict[str, str] = {}
        """The name of the type in which each file's path was passed."""
        description = self._describe(value, 0)
        try:
            self.digest = hash_value(description)
        except Unhashable as error:
            raise Unhashable(f"{error}; {_REMEDY}") from None
        self.sources = list(self._sources.values())

    @property
    def is_image(self) -> bool:
        """Whether the argument is itself one image."""
        value = self._value
        source = self._sources.get(os.fsdecode(value) if isinstance(value, str | os.PathLike) else id(value))
        return source is not None and len(source.digests) == 1

    def is_current(self) -> bool:
        """Return whether the argument and its files are unchanged. A camera may overwrite either during a call."""
        try:
            digest = hash_value(self._describe(self._value, 0))
        except Unhashable:
            return False
        return digest == self.digest and all(source.is_unchanged() for source in self.sources)

    def _describe(self, value: Any, depth: int) -> object:
        if type(value) in _SCALARS:
            return value
        if depth >= DEPTH_MAX:
            raise Unhashable(f"an argument contains itself or is nested more than {DEPTH_MAX} levels deep")
        if isinstance(value, str | os.PathLike):
            return self._describe_text_or_path(value)
        if (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.Tensor):
            if value.requires_grad and self._mode.is_grad_enabled:
                raise Unhashable("an argument requires gradients; use torch.no_grad()")
            return "tensor", value.device, value
        if (source := self._sources.get(id(value)) or identify_object(value)) is not None:
            self._sources[id(value)] = source
            self._identified.append(value)
            return "images", source.digests, source.form
        labels: object = None
        if (parts := take_apart(value)) is not None:
            container, children = parts
            labels = container.keys, container.attributes
            if container.factory is not None:
                labels = labels, container.factory
        elif getattr(getattr(value, "dtype", None), "kind", None) == "U":  # It may hold paths.
            children = [value.tolist()]
        elif type(value) is argparse.Namespace:
            children = [dict(sorted(vars(value).items()))]
        elif self._describe_opaque is None:
            return describe_model(value) if is_model(value) else value
        elif is_inert(value):
            return None
        elif _is_plain_object(value):
            children = [object_state(value)]
        else:
            with suppress(Unhashable):
                return "value", hash_value(value)
            return "opaque", self._describe_opaque(value)
        described = [self._describe(child, depth + 1) for child in children]
        if isinstance(value, set | frozenset):  # Its order differs between processes.
            described = [*sorted(map(hash_value, described))]
        return "container", type(value).__qualname__, labels, *described

    def _describe_text_or_path(self, value: str | os.PathLike[str]) -> object:
        path = os.fsdecode(value)
        if path not in self._sources:
            try:
                mode = os.stat(path).st_mode
            except (OSError, ValueError):
                mode = 0
            if not stat.S_ISREG(mode):
                return self._describe_text(value, path, mode)
            self._sources[path] = identify_path(path)
        self.path_types[path] = type(value).__name__
        # A bare word may be a prompt or an option that matches a file by accident, so it stays in the key.
        is_bare = isinstance(value, str) and not os.path.dirname(path) and not _is_media(path)
        digests = self._sources[path].digests
        return "file", digests, value if is_bare else None, *identify_weight_files(path, digests[0])

    def _describe_text(self, value: object, text: str, mode: int) -> object:
        """Describe a string or path that is not a regular file. `mode` is 0 if it does not exist."""
        if self._describe_opaque is not None:
            return text
        if not mode:
            if _URL.match(text):
                raise Unhashable("an argument is a URL, whose contents may change; pass the bytes or use key=")
            if not isinstance(value, str) or _is_media(text):  # The function may look elsewhere.
                raise Unhashable("an argument names a file that does not exist; pass its full path")
            return value
        if not stat.S_ISDIR(mode) or not isinstance(value, str) or os.path.dirname(text) or text in (".", ".."):
            raise Unhashable("an argument names a directory, device or pipe")
        self.names_directory = True
        return "word", value, _list_directory(text)  # It is probably a label, but the function may read the directory.


def describe_instance(value: Any) -> object:
    """Describe an attribute of a method's instance. An opaque one, such as a runtime's session, is process-local."""
    if isinstance(value, type):
        return value.__module__.replace("__mp_main__", "__main__"), value.__qualname__
    if _is_module(value):
        return describe_held_model(value)
    if is_native_model(type(value)):
        try:
            return describe_native_model(value, sets_all_inputs=False)
        except HiddenContents as error:
            raise Unhashable(f"cannot read the instance's {type(value).__name__} ({error})") from None
    reason = ""
    if is_model(value):
        try:
            return describe_model(value)
        except Unhashable as error:
            reason = f" ({error})"
    if id(value) not in _tokens:
        cls = type(value)
        is_native = package_of(cls.__module__) not in sys.stdlib_module_names and not is_pure_python(cls)
        if is_native or not cls.__weakrefoffset__:  # A C extension may change its state with every call.
            raise Unhashable(f"the instance holds a {cls.__name__}. {_BIND}")
        weakref.finalize(value, _tokens.pop, id(value), None)
        _tokens.setdefault(id(value), os.urandom(16))
        _warn_not_shared(type(value).__name__, reason)
    return _tokens[id(value)]


def describe_held_model(model: object) -> object:
    """Return the fingerprint of a torch module that a method's instance holds. Raises `Unhashable` if it has none."""
    try:
        return describe_model(model)
    except Unhashable as error:
        raise Unhashable(f"the instance's {type(model).__name__} has no fingerprint ({error}). {_BIND}") from None


def is_model(value: object) -> bool:
    """Return whether `value` is a torch module, or a library's image transform or processor."""
    if "torch" not in sys.modules or isinstance(value, Enum):
        return False
    return _is_module(value) or package_of(type(value).__module__) in _PREPROCESSING_PACKAGES


def describe_model(value: object) -> object:
    """Return the fingerprint of a value that `is_model` accepts. Raises `Unhashable` if it has none."""
    from . import model_arguments  # It imports torch.

    return model_arguments.describe_model(value)


@functools.lru_cache(WARNINGS_MAX)
def _warn_not_shared(kind: str, reason: str) -> None:
    _log.warning(
        "A cached method's instance holds a %s, which cannot be hashed%s, so its results are not shared with other "
        "instances or processes, and changes inside that object go unseen. %s",
        kind,
        reason,
        _BIND,
    )


def _is_plain_object(value: object) -> bool:
    """Return whether `value` has a class of the user's that keeps all its state in attributes."""
    module = type(value).__module__
    is_foreign = is_library(module) or package_of(module) == package_of(__name__)
    return not is_foreign and type(value).__new__ is object.__new__ and not _is_module(value)


def _is_module(value: object) -> bool:
    return (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.nn.Module)


def _is_media(path: str) -> bool:
    return MEDIA_SUFFIX.fullmatch(path, max(0, path.rfind("."))) is not None


def _list_directory(root: str) -> list[tuple[str, int, int, int]]:
    listing, pending = [], [root]
    try:
        while pending:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    status = entry.stat()
                    listing.append((entry.path, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
                    if len(listing) > DIRECTORY_ENTRIES_MAX:
                        raise Unhashable(f"a text names a directory of over {DIRECTORY_ENTRIES_MAX:,} files; use key=")
                    if entry.is_dir():
                        pending.append(entry.path)
    except OSError as error:
        raise Unhashable(f"a text names an unreadable directory: {error.strerror}") from None
    return sorted(listing)
