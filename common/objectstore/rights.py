"""Support for credentials with restricted permissions.

Without list permission, a request for a missing object returns 403, just like a request for a forbidden one. This
applies to Amazon S3, compatible stores and Google Cloud Storage; Azure returns 404. A 403 is treated as a miss only
after read permission has been verified on an object that is known to exist, such as the marker. Otherwise a
misconfigured policy would silently turn every lookup into a miss.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING

from . import names
from .objects import AccessDenied, Refused

if TYPE_CHECKING:
    from .objects import Buffer, Objects, Part

# A policy can change while a node runs. Until the next verification, a forbidden object looks like a miss.
PROOF_LASTS_S = 300.0

# Each provider's name for the permission that an operation requires.
RIGHTS = {
    "s3": {"read": "s3:GetObject", "write": "s3:PutObject", "delete": "s3:DeleteObject", "list": "s3:ListBucket"},
    "gs": {
        "read": "storage.objects.get",
        "write": "storage.objects.create",
        "delete": "storage.objects.delete",
        "list": "storage.objects.list",
    },
    "az": {"read": "Read", "write": "Write", "delete": "Delete", "list": "List"},
}
_LOST = {
    "write": "nothing is uploaded",
    "delete": "removed features are overwritten instead",
    "list": "reads and writes work, but features in packs cannot be found",
}

_log = logging.getLogger(__name__)


class EntitledObjects:
    """Wraps an `ObjectStore` to distinguish misses from denied reads, and logs each missing permission once."""

    def __init__(self, objects: Objects, scheme: str) -> None:
        self._objects = objects
        self._rights = RIGHTS[scheme]
        self._missed: set[str] = set()
        self._proven_at = -math.inf
        self._read_last = names.MARKER
        self._denied = ""  # The permission last reported missing, which may be for a decryption key.
        self._proving = asyncio.Lock()

    async def open(self, name: str, start: int = 0, end: int | None = None, etag: str | None = None) -> Part | None:
        """Start reading a byte range, or return None on a miss. Raises `RequestRejected` without read permission."""
        try:
            part = await self._objects.open(name, start, end, etag)
        except AccessDenied as error:
            # S3 checks read permission first, so an error that names the list permission means the object is missing.
            if error.right != self._rights["list"]:
                await self._prove_reading()
            return None
        if part is not None:
            self._proven_at, self._read_last = _now(), name
        return part

    async def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None on a miss. Raises `RequestRejected` without read permission."""
        try:
            return await self._objects.size(name)
        except Refused:  # Retry with GET, because a response to HEAD has no error details.
            part = await self.open(name, 0, 1)
            return None if part is None else part.size

    async def put(self, name: str, data: Buffer) -> None:
        """Write an object. Raises `AccessDenied` without write permission."""
        try:
            await self._objects.put(name, data)
        except AccessDenied as error:
            raise self._without("write", error) from None

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects. Raises `AccessDenied` without delete permission."""
        try:
            await self._objects.delete(names)
        except AccessDenied as error:
            raise self._without("delete", error) from None

    async def list(self, prefix: str) -> AsyncIterator[tuple[str, int]]:
        """Yield the name and size of each object under `prefix`. Raises `AccessDenied` if only reading is permitted."""
        try:
            async for entry in self._objects.list(prefix):
                yield entry
        except AccessDenied as error:
            await self._prove_reading()
            raise self._without("list", error) from None

    async def _prove_reading(self) -> None:
        """Raise `RequestRejected` unless an existing object can be read. Success is cached for `READ_CHECK_TTL_S`."""
        async with self._proving:  # Single-flight: concurrent callers share one successful check.
            if _now() - self._proven_at < PROOF_LASTS_S:
                return
            if not await self._reads_any(self._read_last, names.MARKER):
                probe = await self._something_there()
                if probe is not None and not await self._reads_any(probe):
                    permission = self._denied or self._rights["read"]
                    raise Refused(f"these credentials may not read there: {permission} is missing")
            self._proven_at = _now()

    async def _something_there(self) -> str | None:
        """Write the marker, or else list the store, and return the name of an existing object (None if it is empty).

        Raises `RequestRejected` if both operations are denied.
        """
        try:
            await self._objects.put(names.MARKER, names.MARKER_TEXT)
            return names.MARKER
        except AccessDenied:
            pass
        try:
            async for name, _ in self._objects.list(""):
                return name
        except AccessDenied:
            both = f"{self._rights['read']} and {self._rights['write']}"
            raise Refused(f"these credentials may neither read nor write there: {both} are missing") from None
        return None

    async def _reads_any(self, *candidates: str) -> bool:
        """Try to read each of `candidates` and return whether any read was permitted."""
        for name in dict.fromkeys(candidates):
            try:
                await self._objects.open(name, 0, 1)
                return True  # A 404 also counts, because it requires both read and list permission.
            except AccessDenied as error:
                self._denied = error.right
        return False

    def _without(self, kind: str, error: AccessDenied) -> AccessDenied:
        """Return an `AccessDenied` that names the missing permission, logging a warning once per operation."""
        permission = error.right or self._rights[kind]
        if kind not in self._missed:
            self._missed.add(kind)
            _log.warning("the cloud credentials lack %s: %s", permission, _LOST[kind])
        return AccessDenied(f"these credentials may not {kind} there: {permission} is missing", right=permission)


def _now() -> float:
    return asyncio.get_running_loop().time()
