"""Finds out which encoders an object store holds.

The descriptions under `encoders/` are the cheap way, but a lifecycle rule or the owner may delete them. Deletes
therefore go by the names of the stored objects, and take a missing identity from the header of a payload.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING

from ....common.bounded_dict import BoundedDict
from ....common.objectstore import names
from ....common.objectstore.base import AccessDenied
from ....common.objectstore.download import download
from ....common.objectstore.pack_reader import read_index
from ....protocol.errors import CorruptPayload
from ....protocol.keys import DIGEST_BYTES
from ....protocol.payload import ENTRY_VERSION_BYTES, PAYLOAD_BYTES_MAX, parse

if TYPE_CHECKING:
    from ....common.objectstore.base import Buffer, ListedObject, ObjectStore
    from ....protocol.keys import EncoderIdentity

RECHECK_S = 300.0  # An upload checks its encoder's description at most this often. A timer would make idle nodes pay.
ENCODERS_MAX = 4096  # Beyond this, a node forgets identities and checks, and repeats their requests.
DESCRIPTIONS_MAX = 256  # How many a lookup reads to discover unknown encoders.
SAMPLES_MAX = 16  # How many objects under each prefix are tried for a missing identity. Some may be corrupt.
_DESCRIPTION_BYTES_MAX = 4096
_CONCURRENT_READS_MAX = 16


class EncoderCatalog:
    """Lists, identifies and describes the encoders of one store."""

    def __init__(self, objects: ObjectStore, now: Callable[[], float]) -> None:
        self._objects = objects
        self._now = now
        self._identities: dict[bytes, EncoderIdentity] = {}
        self._checked_at: BoundedDict[bytes, float] = BoundedDict(ENCODERS_MAX)
        self._check_lock = asyncio.Lock()

    async def describe(self, key: bytes, data: memoryview) -> None:
        """Upload the description of a payload's encoder unless it exists, since overwriting may not be permitted."""
        encoder = key[DIGEST_BYTES:]
        async with self._check_lock:
            if self._now() - self._checked_at.get(encoder, -math.inf) < RECHECK_S:
                return
            name, description = names.descriptor_name(encoder), names.serialize_identity(parse(data).key.encoder)
            if await self._objects.size(name) != len(description):
                await self._objects.put(name, description)
            self._checked_at[encoder] = self._now()

    async def list_digests(self, kinds: Iterable[str]) -> list[bytes]:
        """Return the encoders that have objects under `kinds`, with one listing each, or none if that is denied."""
        try:
            listings = await asyncio.gather(*map(self._objects.list_folders, kinds))
        except AccessDenied:
            return []
        digests = map(names.parse_trailing_digest, chain.from_iterable(listings))
        return list(dict.fromkeys(filter(None, digests)))

    async def list_described(self) -> list[EncoderIdentity]:
        """Return up to `DESCRIPTIONS_MAX` encoders that have a description, or none if listing is denied."""
        digests: list[bytes] = []
        with suppress(AccessDenied):
            async for name, _, _ in self._objects.list(names.ENCODERS):
                encoder = names.parse_trailing_digest(name.removesuffix(".json"))
                if encoder is not None and len(digests) < DESCRIPTIONS_MAX:
                    digests.append(encoder)
        return await self._identify_all(digests, self._read_description)

    async def list_stored(self) -> list[EncoderIdentity]:
        """Return every encoder that has entries or packs, with or without a description."""
        digests = await self.list_digests([names.FEATURES, names.FEATURES_2, names.PACKS])
        return await self._identify_all(digests, self._find_identity)

    async def identify(self, encoder: bytes) -> EncoderIdentity | None:
        """Return the identity that has the digest `encoder`, or None if the store does not reveal it."""
        return next(iter(await self._identify_all([encoder], self._find_identity)), None)

    async def _identify_all(
        self, digests: Sequence[bytes], identify: Callable[[bytes], Awaitable[EncoderIdentity | None]]
    ) -> list[EncoderIdentity]:
        """Return the identities that `identify` finds. A digest determines its identity, so they are cached."""
        found = [self._identities[digest] for digest in digests if digest in self._identities]
        unknown = [digest for digest in digests if digest not in self._identities]
        for at in range(0, len(unknown), _CONCURRENT_READS_MAX):
            identities = await asyncio.gather(*map(identify, unknown[at : at + _CONCURRENT_READS_MAX]))
            for identity in filter(None, identities):
                found.append(identity)
                if len(self._identities) < ENCODERS_MAX:
                    self._identities[identity.digest] = identity
        return found

    async def _read_description(self, encoder: bytes) -> EncoderIdentity | None:
        description = await download(self._objects, names.descriptor_name(encoder), bytes_max=_DESCRIPTION_BYTES_MAX)
        return None if description is None else names.parse_identity(bytes(description), encoder)

    async def _find_identity(self, encoder: bytes) -> EncoderIdentity | None:
        """Return an encoder's identity from its description, or else from one of its payloads."""
        if (identity := await self._read_description(encoder)) is not None:
            return identity
        for kind in (names.FEATURES, names.FEATURES_2, names.PACKS):
            for name, size, _ in await self._list_samples(names.encoder_prefix(kind, encoder)):
                with suppress(CorruptPayload):
                    identity = parse(await self._read_payload(name, size, encoder) or b"").key.encoder
                    if identity.digest == encoder:
                        return identity
        return None

    async def _list_samples(self, prefix: str) -> list[ListedObject]:
        samples = []
        async for listed in self._objects.list(prefix):
            if listed.size > ENTRY_VERSION_BYTES:  # Otherwise, it has been erased.
                samples.append(listed)
            if len(samples) == SAMPLES_MAX:
                break
        return samples

    async def _read_payload(self, name: str, size: int, encoder: bytes) -> Buffer | None:
        """Download a standalone object, or one entry of a pack."""
        if not name.startswith(names.PACKS):
            return await download(self._objects, name, 0, min(size, PAYLOAD_BYTES_MAX), bytes_max=PAYLOAD_BYTES_MAX)
        index = await read_index(self._objects, name, size, encoder)
        if not index:
            return None
        _, start, length = next(index.locations())
        return await download(self._objects, name, start, start + length, bytes_max=PAYLOAD_BYTES_MAX)
