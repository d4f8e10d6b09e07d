"""The error that separates a model that needs transformers from one that is damaged."""

from __future__ import annotations

from ..protocol.errors import InvalidValue


class UnsupportedSetting(InvalidValue):
    """A model or its image processor has a setting that our own code does not implement, but transformers may."""

    def __init__(self, message: str, extra: str = "hf") -> None:
        super().__init__(message)
        self.extra = extra
