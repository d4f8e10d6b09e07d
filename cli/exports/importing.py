"""Sends the packs of an export to a node in batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from ...client.client import Client, get_core
from ...client.errors import Refused
from ...client.listing import ENTRIES_PATH, check_status
from ...protocol.errors import CorruptPayload
from ...protocol.keys import format_digest
from ...protocol.links import label_encoder
from ...protocol.listing import IMPORT_ENTRIES_MAX, PAGE_BYTES_MAX, ImportResult, ListingMediaType, join_frames
from .manifest import DamagedExport, Manifest, PackFile, Part
from .packs import PackReader, open_pack

if TYPE_CHECKING:
    from ...client.transports.http import HttpResponse
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload

OUTCOMES = "stored", "present", "deleted", "unverifiable", "expired", "no_space", "unsaved", "too_many_labels"
# These refusals concern one encoder or batch, such as an invalidated version, so the import continues with the rest.
_PART_STATUSES = 409, 413, 422


class Import:
    """Loads everything in an export that is intact. Running it again stores only what is still missing."""

    def __init__(
        self,
        cache: Client,
        directory: Path,
        manifest: Manifest,
        *,
        overwrite: bool = False,
        on_problem: Callable[[str], None],
        on_progress: Callable[[int], None],
        on_cached: Callable[[FeatureKey, int], None],
    ) -> None:
        """`on_problem` receives each distinct error or warning, and `on_progress` the number of entries so far.

        `on_cached` receives the keys and token counts of the entries that the cluster now holds.
        """
        self.counts = dict.fromkeys((*OUTCOMES, "failed"), 0)
        self.withdrawn = 0
        """The number of entries that have lost a label. Each also has one of the outcomes in `counts`."""
        self.has_errors = False
        self._core = get_core(cache)
        self._directory = directory
        self._manifest = manifest
        self._query = {"exported": str(manifest.stamp), "overwrite": str(overwrite).lower()}
        self._on_problem = on_problem
        self._on_progress = on_progress
        self._on_cached = on_cached
        self._reported: set[str] = set()

    async def run(self) -> None:
        """Import all parts. Raises `Refused` or `NoNodeAnswers` if the node cannot take any more."""
        for part in self._manifest.parts:
            with ExitStack() as files:
                encoder = bytes.fromhex(part.encoder_digest)
                features = self._open(files, part.features, encoder)
                if features is None:
                    self._count(failed=part.features.entries)
                    continue
                labels = None if part.labels is None else self._open(files, part.labels, label_encoder(encoder).digest)
                for batch, body in _iter_batches(features, labels):
                    await self._send(part, batch, body)
                self._count(failed=features.damaged)
                for pack, reader in ((part.features, features), (part.labels, labels)):
                    if pack is not None and reader is not None and reader.damaged:
                        path = self._directory / pack.name
                        self._fail(f"{path} is damaged: {reader.damaged:,} of its entries fail their checksums")

    def _open(self, files: ExitStack, pack: PackFile, encoder: bytes) -> PackReader | None:
        try:
            return files.enter_context(open_pack(self._directory, pack, encoder))
        except DamagedExport as error:
            self._fail(str(error))
            return None

    async def _send(self, part: Part, batch: Sequence[Payload], body: bytes) -> None:
        headers = {"Content-Type": ListingMediaType.FRAMES, **self._core.options.resolve().headers()}
        try:
            result = await self._core.write(
                "POST", ENTRIES_PATH, _parse_result, query=self._query, headers=headers, body=body
            )
        except Refused as error:
            if error.status not in _PART_STATUSES:
                raise
            self._fail(f"{part.encoder}: {error}")
            self._count(failed=len(batch))
            return
        self._report(result.warning)
        skipped = set(result.skipped)
        for payload in batch:
            if format_digest(payload.key.digest) not in skipped:
                self._on_cached(payload.key, payload.tokens)
        self.withdrawn += result.withdrawn
        self._count(**{name: getattr(result, name) for name in OUTCOMES})

    def _count(self, **counts: int) -> None:
        for name, count in counts.items():
            self.counts[name] += count
        self._on_progress(sum(self.counts.values()))

    def _fail(self, message: str) -> None:
        self.has_errors = True
        self._report(message)

    def _report(self, message: str) -> None:
        if message and message not in self._reported:
            self._reported.add(message)
            self._on_problem(message)


def _iter_batches(features: PackReader, labels: PackReader | None) -> Iterator[tuple[list[Payload], bytes]]:
    """Yield the features in each request, and its body."""
    batch: list[Payload] = []
    frames: list[memoryview] = []
    size = 0
    for payload in filter(None, map(features.read, features.digests())):
        if len(batch) == IMPORT_ENTRIES_MAX or (batch and size + payload.nbytes > PAGE_BYTES_MAX):
            yield batch, join_frames(frames)
            batch, frames, size = [], [], 0
        batch.append(payload)
        for each in filter(None, (payload, None if labels is None else labels.read(payload.key.digest))):
            frames.append(each.data)
            size += each.nbytes
    if batch:
        yield batch, join_frames(frames)


def _parse_result(response: HttpResponse) -> ImportResult:
    check_status(response)
    try:
        return msgspec.convert(response.json(), ImportResult)
    except msgspec.ValidationError as error:
        raise CorruptPayload(f"the response is not the result of an import: {error}") from None
