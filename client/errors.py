"""Exceptions raised by the client."""

from __future__ import annotations

import errno
import os
from typing import Any

from ..protocol.errors import EdgeCacheError, UndecodableImage
from ..protocol.problems import ProblemCode, get_general_code

NO_DETAILS = "no details"


class NoNodeAnswers(EdgeCacheError):
    """No node was reachable, or none responded in time."""


class InconclusiveMiss(NoNodeAnswers):
    """The responding node did not find the features, but another node that may hold them is unresponsive."""


class Refused(EdgeCacheError):
    """A node rejected the request. Carries the HTTP `status`, the node's `detail` and any Retry-After delay.

    Branch on `code`, a string such as "unknown_encoder", because the wording of `detail` may change. If the node does
    not know a query parameter or a JSON field, `parameter` is its name.
    """

    def __init__(
        self,
        status: int,
        detail: str,
        retry_after_s: float | None = None,
        *,
        code: ProblemCode | None = None,
        parameter: str = "",
    ) -> None:
        super().__init__(f"{detail} ({status})")
        self.status = status
        self.detail = detail
        self.retry_after_s = retry_after_s
        self.code = code or get_general_code(status)
        self.parameter = parameter

    def __setstate__(self, state: dict[str, Any] | None) -> None:
        """Restore the attributes. The pickles of releases up to 0.4.0 lack `code` and `parameter`."""
        vars(self).update(state or {})
        vars(self).setdefault("code", get_general_code(self.status))
        vars(self).setdefault("parameter", "")


class Overloaded(Refused, NoNodeAnswers):
    """A node refused an image at once, because its encoder could not have finished it within the timeout."""


class CorruptImage(Refused, UndecodableImage):
    """An image is damaged or in an unknown format, whether this process or a node tried to decode it."""

    def __init__(self, detail: str, status: int = 422, *, code: ProblemCode | None = None) -> None:
        super().__init__(status, detail, code=code)


class Unreadable(EdgeCacheError):
    """A file or directory cannot be read. `detail` explains why in terms suitable for end users."""

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(detail)
        self.path = path
        self.detail = detail

    @classmethod
    def from_os_error(cls, path: str, error: OSError) -> Unreadable:
        """Create the exception from an `OSError`, explaining a broken symlink instead of reporting a missing file."""
        if isinstance(error, FileNotFoundError) and os.path.islink(path):
            return cls(path, f"broken symlink to {os.readlink(path)}")
        if error.errno == errno.EINVAL and not os.path.lexists(path):  # On Windows, a wildcard that matched nothing.
            return cls(path, os.strerror(errno.ENOENT))
        return cls(path, error.strerror or str(error))


class ModelGone(EdgeCacheError):
    """The model with which a command began has been replaced."""


class ModelStalled(EdgeCacheError):
    """The model that a command was waiting for has stopped downloading or loading."""
