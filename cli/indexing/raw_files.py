"""Skips the camera raw files in a directory once the encoder has refused their format.

Cameras write one beside each JPEG. Most encoders cannot read them, but a custom one may, so the encoder decides.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from typing import Generic, TypeVar

from ...client.errors import Refused
from ...client.images.files import RAW_SUFFIXES
from ...protocol.problems import ProblemCode

_Result = TypeVar("_Result")


class RawFileFilter(Generic[_Result]):
    """Sends the files of each raw suffix one at a time, until one shows whether the encoder supports that suffix."""

    def __init__(self, encode: Callable[[str], Awaitable[_Result]], named: Iterable[str]) -> None:
        """The `named` files were asked for explicitly, so they are never skipped."""
        self._encode = encode
        self._named = set(named)
        self._is_supported: dict[str, bool] = {}
        self._locks = {suffix: asyncio.Lock() for suffix in RAW_SUFFIXES}

    def skips(self, path: str) -> bool:
        """Return whether `path` is already known to be skipped."""
        return self._is_supported.get(_suffix_of(path)) is False and path not in self._named

    async def encode(self, path: str) -> _Result | None:
        """Return the result of `encode` for any file, or None if it is skipped."""
        suffix = _suffix_of(path)
        if suffix not in RAW_SUFFIXES or path in self._named:
            return await self._encode(path)
        async with self._locks[suffix]:
            if suffix not in self._is_supported:
                features = await self._encode_if_supported(path)
                self._is_supported[suffix] = features is not None
                return features
        return None if self.skips(path) else await self._encode_if_supported(path)

    async def _encode_if_supported(self, path: str) -> _Result | None:
        try:
            return await self._encode(path)
        except Refused as refusal:
            # A file that is no image at all has another code, because it says nothing about the other files.
            if refusal.code is not ProblemCode.UNSUPPORTED_FORMAT:
                raise
        return None


def _suffix_of(path: str) -> str:
    return os.path.splitext(path)[1].lower()
