"""Errors for requests that name an unknown, ambiguous or outdated encoder."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.keys import (
    EncoderIdentity,
)

if TYPE_CHECKING:
    pass


class UnknownEncoder(EdgeCacheError):
    """This node knows no such encoder, so no node can hold its features."""


class SeveralEncoders(InvalidValue):
    """A request fits more than one encoder: those in `meant`."""

    def __init__(self, message: str, meant: Sequence[EncoderIdentity]) -> None:
        super().__init__(message)
        self.meant = tuple(meant)


class AnotherVersionIsCurrent(EdgeCacheError):
    """The request names a version that is not the current one."""


class AnotherLength(EdgeCacheError):
    """The tokens of the new features have another length than those of the encoder's existing ones."""


NAMED_MAX = 8  # in one message


def format_names(names: Sequence[str], between: str = ", ") -> str:
    """`names` for a message: the first `NAMED_MAX`, and the number of others."""
    more = len(names) - NAMED_MAX
    return between.join(names[:NAMED_MAX]) + (f" and {more} more (GET /v1/cluster has all)" if more > 0 else "")
