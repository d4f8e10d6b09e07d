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
from .base import AccessDenied, ListedObject, RequestRejected

if TYPE_CHECKING:
    from .base import Buffer, ObjectStore, ObjectStream

# A policy can change while a node runs. Until the next verification, a forbidden object looks like a miss.
READ_CHECK_TTL_S = 300.0

# Each provider's name for the permission that an operation requires.
PERMISSIONS = {
    "s3": {"read": "s3:GetObject", "write": "s3:PutObject", "delete": "s3:DeleteObject", "list": "s3:ListBucket"},
    "gs": {
        "read": "storage.objects.get",
        "write": "storage.objects.create",
        "delete": "storage.objects.delete",
        "list": "storage.objects.list",
    },
    "az": {"read": "Read", "write": "Write", "delete": "Delete", "list": "List"},
}
_CONSEQUENCES = {
    "write": "nothing is uploaded",
    "delete": "removed features are overwritten instead",
    "list": "reads and writes work, but features in packs cannot be found",
}

_log = logging.getLogger(__name__)


class PermissionAwareStore:
    """Wraps an `ObjectStore` to distinguish misses from denied reads, and logs each missing permission once."""

    def __init__(self, objects: ObjectStore, scheme: str) -> None:
        self._store = objects
        self._permissions = PERMISSIONS[scheme]
        self._warned_operations: set[str] = set()
        self._verified_at = -math.inf
        self._last_read_name = names.MARKER
        self._denied_permission = ""  # The permission last reported missing, which may be for a decryption key.
        self._verify_lock = asyncio.Lock()

    async def open(
        self, name: str, start: int = 0, end: int | None = None, etag: str | None = None
    ) -> ObjectStream | None:
        """Start reading a byte range, or return None on a miss. Raises `RequestRejected` without read permission."""
        try:
            part = await self._store.open(name, start, end, etag)
        except AccessDenied as error:
            # S3 checks read permission first, so an error that names the list permission means the object is missing.
            if error.permission != self._permissions["list"]:
                await self._verify_read_access()
            return None
        if part is not None:
            self._verified_at, self._last_read_name = _now(), name
        return part

    async def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None on a miss. Raises `RequestRejected` without read permission."""
        try:
            return await self._store.size(name)
        except RequestRejected:  # Retry with GET, because a response to HEAD has no error details.
            part = await self.open(name, 0, 1)
            return None if part is None else part.size

    async def put(self, name: str, data: Buffer) -> None:
        """Write an object. Raises `AccessDenied` without write permission."""
        try:
            await self._store.put(name, data)
        except AccessDenied as error:
            raise self._report_denial("write", error) from None

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects. Raises `AccessDenied` without delete permission."""
        try:
            await self._store.delete(names)
        except AccessDenied as error:
            raise self._report_denial("delete", error) from None

    async def list(self, prefix: str) -> AsyncIterator[ListedObject]:
        """Yield each object under `prefix`. Raises `AccessDenied` if the credentials can read but not list."""
        try:
            async for entry in self._store.list(prefix):
                yield entry
        except AccessDenied as error:
            await self._verify_read_access()
            raise self._report_denial("list", error) from None

    async def list_folders(self, prefix: str) -> Sequence[str]:
        """Return the folders directly under `prefix`. Raises `AccessDenied` like `list`."""
        try:
            return await self._store.list_folders(prefix)
        except AccessDenied as error:
            await self._verify_read_access()
            raise self._report_denial("list", error) from None

    async def _verify_read_access(self) -> None:
        """Raise `RequestRejected` unless an existing object can be read. Success is cached for `READ_CHECK_TTL_S`."""
        async with self._verify_lock:  # Single-flight: concurrent callers share one successful check.
            if _now() - self._verified_at < READ_CHECK_TTL_S:
                return
            if not await self._try_read_any(self._last_read_name, names.MARKER):
                probe = await self._ensure_probe_object()
                if probe is not None and not await self._try_read_any(probe):
                    permission = self._denied_permission or self._permissions["read"]
                    raise RequestRejected(f"these credentials may not read there: {permission} is missing")
            self._verified_at = _now()

    async def _ensure_probe_object(self) -> str | None:
        """Write the marker, or else list the store, and return the name of an existing object (None if it is empty).

        Raises `RequestRejected` if both operations are denied.
        """
        try:
            await self._store.put(names.MARKER, names.MARKER_TEXT)
            return names.MARKER
        except AccessDenied:
            pass
        try:
            async for name, _, _ in self._store.list(""):
                return name
        except AccessDenied:
            both = f"{self._permissions['read']} and {self._permissions['write']}"
            raise RequestRejected(f"these credentials may neither read nor write there: {both} are missing") from None
        return None

    async def _try_read_any(self, *candidates: str) -> bool:
        """Try to read each of `candidates` and return whether any read was permitted."""
        for name in dict.fromkeys(candidates):
            try:
                await self._store.open(name, 0, 1)
                return True  # A 404 also counts, because it requires both read and list permission.
            except AccessDenied as error:
                self._denied_permission = error.permission
        return False

    def _report_denial(self, operation: str, error: AccessDenied) -> AccessDenied:
        """Return an `AccessDenied` that names the missing permission, logging a warning once per operation."""
        if error.has_own_reason and not error.permission:
            return error
        permission = error.permission or self._permissions[operation]
        if operation not in self._warned_operations:
            self._warned_operations.add(operation)
            _log.warning("the cloud credentials lack %s: %s", permission, _CONSEQUENCES[operation])
        return AccessDenied(
            f"these credentials may not {operation} there: {permission} is missing", permission=permission
        )


def _now() -> float:
    return asyncio.get_running_loop().time()
