"""Exceptions raised by the client."""

from __future__ import annotations

from ..protocol.errors import EdgeCacheError

NO_DETAILS = "no details"


class NoNodeAnswers(EdgeCacheError):
    """No node could be reached, or none answered in time."""


class HolderSilent(NoNodeAnswers):
    """A node answers, but has not found the features, and another one that may have them does not answer."""


class Refused(EdgeCacheError):
    """A node will not or cannot do what was asked: its problem's `status` and `detail`, and when to retry."""

    def __init__(self, status: int, detail: str, retry_after_s: float | None = None) -> None:
        super().__init__(f"{detail} ({status})")
        self.status = status
        self.detail = detail
        self.retry_after_s = retry_after_s
