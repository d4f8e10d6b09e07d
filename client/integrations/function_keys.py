"""Builds the cache keys of a plain function's arguments, identifying files by their contents."""

from __future__ import annotations

import os
import re
import stat
import sys
from collections import UserDict
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from ...compat import file_sha256
from .containers import take_apart
from .hashing import DEPTH_MAX, Unhashable, hash_value

_URL: Final = re.compile(r"[a-z][a-z0-9+.-]{1,20}://", re.IGNORECASE)
_MEDIA_SUFFIX: Final = re.compile(
    r"\.(jpe?g|png|webp|gif|bmp|tiff?|hei[cf]|avif|jxl|p[bgp]m|dcm|dng|pdf|np[yz]|mp4|mkv|mov|avi)", re.IGNORECASE
)


class TorchMode(NamedTuple):
    """The thread-local torch settings that affect a result. The defaults also apply if torch is not imported."""

    is_grad_enabled: bool = True
    autocast: tuple[str, ...] = ()

    @classmethod
    def current(cls) -> TorchMode:
        if (torch := sys.modules.get("torch")) is None:
            return cls()
        try:
            devices = [device for device in ("cpu", "cuda", "mps", "xpu") if torch.is_autocast_enabled(device)]
        except (TypeError, RuntimeError):  # Older releases do not accept these device types.
            raise Unhashable(f"cannot read the autocast state of torch {torch.__version__}; use 2.6 or later") from None
        return cls(torch.is_grad_enabled(), tuple(f"{device} {torch.get_autocast_dtype(device)}" for device in devices))


class ArgumentKey:
    """The digest of a nested argument and of the files that it names. The constructor raises `Unhashable`."""

    def __init__(self, value: object, mode: TorchMode) -> None:
        self._value, self._mode = value, mode
        self._files: dict[str, tuple[int, int, int]] = {}  # The inode and timestamps of each path.
        self.digest = hash_value([self._describe(value, 0), *mode])

    def is_current(self) -> bool:
        """Return whether the argument and its files are unchanged. A camera may overwrite either during a call."""
        try:
            now = ArgumentKey(self._value, self._mode)
        except Unhashable:
            return False
        return (now.digest, now._files) == (self.digest, self._files)

    def is_named_in(self, result: object, depth: int = 0) -> bool:
        """Return whether `result` mentions one of the files by name, which would be wrong for a copy of that file."""
        if isinstance(result, str):
            return any(os.path.basename(path) in result for path in self._files)
        if not self._files or depth >= DEPTH_MAX or (parts := take_apart(result)) is None:
            return False
        container, children = parts
        return any(
            self.is_named_in(part, depth + 1) for part in (*container.keys, *children) if type(part) is not float
        )

    def _describe(self, value: Any, depth: int) -> object:
        if depth >= DEPTH_MAX:
            raise Unhashable(f"an argument contains itself or is nested more than {DEPTH_MAX} levels deep")
        if isinstance(value, str | os.PathLike):
            return self._describe_text_or_path(value)
        if (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.Tensor):
            if value.requires_grad and self._mode.is_grad_enabled:
                raise Unhashable("an argument requires gradients; use torch.no_grad()")
            return "tensor", value.device, value
        labels: object = None
        if (parts := take_apart(value)) is not None:
            container, children = parts
            labels = container.keys, container.attributes
        elif isinstance(value, SimpleNamespace | UserDict):  # transformers' processors return a UserDict.
            children = [vars(value)]
        elif type(value) in (set, frozenset) or getattr(getattr(value, "dtype", None), "kind", None) == "U":
            children = list(value) if isinstance(value, set | frozenset) else [value.tolist()]  # These may hold paths.
        else:
            return value
        return "container", type(value).__qualname__, labels, *(self._describe(child, depth + 1) for child in children)

    def _describe_text_or_path(self, value: str | os.PathLike[str]) -> object:
        path = os.fsdecode(value)
        suffix = os.path.splitext(path)[1]
        try:
            status = os.stat(path)
        except (OSError, ValueError):
            if _URL.match(path):
                raise Unhashable("an argument is a URL, whose contents may change; pass the bytes") from None
            if not isinstance(value, str) or _MEDIA_SUFFIX.fullmatch(suffix):  # The function may look elsewhere.
                raise Unhashable("an argument names a file that does not exist; pass its full path") from None
            return value
        if not stat.S_ISREG(status.st_mode):
            raise Unhashable("an argument names a directory, device or pipe")
        try:
            with open(path, "rb") as file:
                contents = file_sha256(file)
        except OSError as error:
            raise Unhashable(f"an argument names an unreadable file: {error.strerror}") from None
        self._files[path] = status.st_ino, status.st_ctime_ns, status.st_mtime_ns  # On Windows, ctime is fixed.
        # A bare word may be a prompt or an option that matches a file by accident, so it stays in the key.
        is_bare = isinstance(value, str) and not os.path.dirname(path) and not _MEDIA_SUFFIX.fullmatch(suffix)
        return "file", contents, value if is_bare else None
