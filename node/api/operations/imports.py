"""Validates a batch of exported payloads and registers their encoder."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from ....common.tasks import offload_if_large
from ....protocol import payload as payloads
from ....protocol.errors import CorruptPayload
from ....protocol.links import is_pseudo_encoder, label_encoder
from ....protocol.listing import IMPORT_ENTRIES_MAX, ImportResult, split_frames
from .uploads import InvalidUpload, check_shape

if TYPE_CHECKING:
    from ....protocol.fences import Fence
    from ....protocol.keys import EncoderIdentity
    from ....protocol.payload import Payload
    from ...encoders.manager import EncoderManager
    from ...encoders.selector import EncoderSelector
    from ...validity.persistent_state import PersistentState
    from ...validity.versions.versions import Versions
    from .importer import Importer


class Imports:
    """Handles POST /v1/entries."""

    def __init__(
        self,
        importer: Importer,
        versions: Versions,
        encoders: EncoderManager,
        selector: EncoderSelector,
        persistence: PersistentState,
    ) -> None:
        self._importer = importer
        self._versions = versions
        self._encoders = encoders
        self._selector = selector
        self._persistence = persistence

    async def store(
        self, body: bytes, exported: int, *, overwrite: bool = False, fence: Fence | None = None
    ) -> ImportResult:
        """Store the payloads in `body`. See `Importer.store`.

        Raises:
            InvalidUpload: Unless `body` has intact features of one encoder, and optionally their label records.
            StaleVersion: If that encoder's version has been invalidated.
        """
        features, records = await offload_if_large(len(body), _parse_batch, body)
        encoder = features[0].key.encoder
        await self._selector.wait_for_own_encoder(encoder.name, encoder.version)
        await self._selector.wait_for_initial_sync()  # Members may know of deletes and invalidations.
        await self._persistence.wait_for_backlog()
        self._versions.table.check_identity(encoder)
        for payload in features:
            check_shape(payload, encoder, self._versions)
        warning = await self._encoders.announce(encoder, features[0].dim)
        if records:
            await self._encoders.announce(records[0].key.encoder)
        if any(payload.is_of_pixels for payload in features):
            await self._encoders.announce_pixels()
        result = await self._importer.store(features, records, exported, overwrite=overwrite, fence=fence)
        self._versions.registry.register_payload(features[0])  # The encoder may have just been retired.
        result.warning = warning or self._describe_mismatch(encoder)
        return result

    def _describe_mismatch(self, encoder: EncoderIdentity) -> str:
        """Return a warning if this node runs another model of the same name, whose requests cannot use the features."""
        registry = self._versions.registry
        if registry.is_local(encoder) or not (own := [each for each in registry.local if each.name == encoder.name]):
            return ""
        return (
            f"this node runs {registry.display_name(own[0])}, so its requests will not use the features of "
            f"{registry.display_name(encoder)}"
        )


def _parse_batch(body: bytes) -> tuple[list[Payload], list[Payload]]:
    """Return the features and the label records in `body`. Raises `InvalidUpload`."""
    try:
        parsed = list(map(payloads.parse, islice(split_frames(body), 2 * IMPORT_ENTRIES_MAX + 1)))
    except CorruptPayload as error:
        raise InvalidUpload(str(error)) from None
    if not parsed or is_pseudo_encoder(encoder := parsed[0].key.encoder):
        raise InvalidUpload("the body must start with the features of an image")
    features = [each for each in parsed if each.key.encoder == encoder]
    records = [each for each in parsed if each.key.encoder == label_encoder(encoder.digest)]
    if len(features) + len(records) < len(parsed):
        raise InvalidUpload(f"the body mixes {encoder} with another encoder; send one encoder per request")
    if max(len(features), len(records)) > IMPORT_ENTRIES_MAX:
        raise InvalidUpload(f"the body has more than {IMPORT_ENTRIES_MAX} entries, which is the limit")
    return features, records
