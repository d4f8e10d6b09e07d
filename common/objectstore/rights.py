"""An object store for credentials that may not do everything there.

To credentials that may not list, a store answers for a missing object as for a forbidden one: 403, access denied
(Amazon S3 and compatible stores, Google Cloud Storage; Azure answers 404). So a 403 is a miss, once it is proven that
these credentials may read: they can read another object that is sure to be there, the marker. Without that proof a
wrong policy would make a cache that never has anything, and nobody would notice.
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

# A policy may change while a node runs; until the next proof, a forbidden object looks like a miss.
PROOF_LASTS_S = 300.0

# The name of each right where users grant it.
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
    "list": "features are kept there and found, except those in packs",
}

_log = logging.getLogger(__name__)


class EntitledObjects:
    """`Objects` for credentials that may not list, or only read. Logs each missing right once."""

    def __init__(self, objects: Objects, scheme: str) -> None:
        self._objects = objects
        self._rights = RIGHTS[scheme]
        self._missed: set[str] = set()
        self._proven_at = -math.inf
        self._read_last = names.MARKER
        self._denied = ""  # the right that was missing the last time; it may be the one to a decryption key
        self._proving = asyncio.Lock()

    async def open(self, name: str, start: int = 0, end: int | None = None, etag: str | None = None) -> Part | None:
        """As `Objects`. Refused if these credentials can read nothing at all."""
        try:
            part = await self._objects.open(name, start, end, etag)
        except AccessDenied as error:
            # Amazon checks the right to read first: if it names the right to list, the object does not exist.
            if error.right != self._rights["list"]:
                await self._prove_reading()
            return None
        if part is not None:
            self._proven_at, self._read_last = _now(), name
        return part

    async def size(self, name: str) -> int | None:
        """As `Objects`. Refused if these credentials can read nothing at all."""
        try:
            return await self._objects.size(name)
        except Refused:  # a server explains this for a GET, but never for a HEAD
            part = await self.open(name, 0, 1)
            return None if part is None else part.size

    async def put(self, name: str, data: Buffer) -> None:
        """As `Objects`. AccessDenied if these credentials may not write."""
        try:
            await self._objects.put(name, data)
        except AccessDenied as error:
            raise self._without("write", error) from None

    async def delete(self, names: Sequence[str]) -> None:
        """As `Objects`. AccessDenied if these credentials may not delete."""
        try:
            await self._objects.delete(names)
        except AccessDenied as error:
            raise self._without("delete", error) from None

    async def list(self, prefix: str) -> AsyncIterator[tuple[str, int]]:
        """As `Objects`. AccessDenied if these credentials may read, but not list."""
        try:
            async for entry in self._objects.list(prefix):
                yield entry
        except AccessDenied as error:
            await self._prove_reading()
            raise self._without("list", error) from None

    async def _prove_reading(self) -> None:
        """Return if these credentials can read objects that exist; otherwise raise Refused, which names the right."""
        async with self._proving:  # callers that come meanwhile share the proof
            if _now() - self._proven_at < PROOF_LASTS_S:
                return
            if not await self._reads_any(self._read_last, names.MARKER):
                there = await self._something_there()
                if there is not None and not await self._reads_any(there):
                    right = self._denied or self._rights["read"]
                    raise Refused(f"these credentials may not read there: {right} is missing")
            self._proven_at = _now()

    async def _something_there(self) -> str | None:
        """The name of an object to read: the marker, written now, or any other; None if the store has none."""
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
        for name in dict.fromkeys(candidates):
            try:
                await self._objects.open(name, 0, 1)
                return True  # also if there is no such object: only credentials that may read and list learn that
            except AccessDenied as error:
                self._denied = error.right
        return False

    def _without(self, kind: str, error: AccessDenied) -> AccessDenied:
        """`error` with the name of the missing right; the first one of each kind is logged as well."""
        right = error.right or self._rights[kind]
        if kind not in self._missed:
            self._missed.add(kind)
            _log.warning("the credentials for the cloud lack %s: %s", right, _LOST[kind])
        return AccessDenied(f"these credentials may not {kind} there: {right} is missing", right=right)


def _now() -> float:
    return asyncio.get_running_loop().time()
