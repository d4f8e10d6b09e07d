"""`edgecache put --label`, which labels images with their files."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING
from urllib.parse import quote

from ...client.calls.arguments import get_encoder_arguments
from ...client.client import get_core
from ...client.errors import Refused, Unreadable
from ...common.tasks import start_call
from ...compat import aio
from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.features import Features, Source
from ...protocol.keys import EncoderIdentity, FeatureKey, format_digest
from ...protocol.labels import BATCH_LABELS_MAX, LABELS_MAX, URI_CHARS_MAX, create_label
from ...protocol.problems import ProblemCode
from ..support.concurrency import RetryPolicy
from ..support.device_id import claim_device_id
from ..support.formatting import warn
from ..support.windows_paths import quote_windows_path
from .capture_time import choose_label_time

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ...client.client import Client
    from ...client.listing import Listing
    from ...common.concurrency_window import SlidingWindow
    from ...protocol.labels import ImageLabel

# A page of up to 1,000 entries costs about as much as this many requests for a label or for features.
LABELS_PER_PAGE = 32
# The listing ends with the page that reaches this, and other labels are sent. The hashes take about 50 MB.
KNOWN_LABELS_MAX = 500_000
# A folder's label waits this long for others. The next files are encoded meanwhile.
GATHER_S = 0.025


def file_uri(path: str) -> str:
    """Return a URI that distinguishes `path` from files of the same name in other directories or on other machines."""
    return f"file://{quote(socket.gethostname())}{quote_path(path)}"


def quote_path(path: str) -> str:
    """Return the part of a file's URI that follows the host."""
    if sys.platform == "win32":
        return quote_windows_path(os.path.abspath(path))
    above, parent, below = f"{path}/".rpartition("/../")
    if parent:  # `abspath` would cancel a symlink against the `..`, and so name another file.
        path = os.path.realpath(above + parent).rstrip("/") + "/" + below.lstrip("/")
    return quote(os.fsencode(os.path.abspath(path)))  # pathlib would take a tenth of a rescan's time.


@dataclass(slots=True)
class _Batch:
    labels: list[tuple[bytes, ImageLabel]] = field(default_factory=list)
    is_full: asyncio.Event = field(default_factory=asyncio.Event)


class LabelBatcher:
    """Sends the labels that are ready at about the same time in one request."""

    def __init__(self, cache: Client, retry: RetryPolicy) -> None:
        self._cache = cache
        self._retry = retry
        self._open: dict[EncoderIdentity, tuple[_Batch, asyncio.Task[Sequence[bool]]]] = {}
        self._is_refused = False

    async def try_send(self, key: FeatureKey, label: ImageLabel) -> bool:
        """Return whether a batch has stored `label`. If not, send it alone, which also explains a failure.

        Canceling one caller cancels its whole batch.
        """
        if self._is_refused:
            return False
        if key.encoder not in self._open:
            batch = _Batch()
            self._open[key.encoder] = batch, start_call(self._send(key.encoder, batch))
        batch, sending = self._open[key.encoder]
        index = len(batch.labels)
        batch.labels.append((key.digest, label))
        if len(batch.labels) == BATCH_LABELS_MAX:
            del self._open[key.encoder]
            batch.is_full.set()
        return (await sending)[index]

    async def _send(self, encoder: EncoderIdentity, batch: _Batch) -> Sequence[bool]:
        with suppress(TimeoutError):
            async with aio.timeout(GATHER_S):
                await batch.is_full.wait()
        if not batch.is_full.is_set():
            del self._open[encoder]
        try:
            return await self._retry.run(partial(get_core(self._cache).send_labels, encoder, batch.labels))
        except Refused as refusal:
            if refusal.status != 413:  # Long paths may exceed the limit of a node or its proxy.
                raise
            self._is_refused = True
            return [False] * len(batch.labels)


class Labeler:
    """Labels images with their files' names and times, and finds the files that the cluster has already indexed.

    Only a listing can tell which those are, because anyone may have removed a label since the last run. The cluster
    may hold far more entries than the command has files, so the listing advances in step with the requests that it
    could have saved.
    """

    def __init__(self, cache: Client, retry: RetryPolicy) -> None:
        self._cache = cache
        self._retry = retry
        self._batcher = LabelBatcher(cache, retry)
        self._device = claim_device_id()
        self._listing: Listing | None = None
        self._encoder: EncoderIdentity | None = None  # The one that is being listed.
        self._has_listed = False
        self._is_listing_done = False
        self._listing_lock = asyncio.Lock()
        self._avoidable_requests = 0  # Those that the listing saved or might have saved, less the cost of its pages.
        self._known: set[bytes] = set()

    async def find_indexed(
        self, digest: bytes, path: str, captured: datetime | None, *, is_familiar: bool
    ) -> FeatureKey | None:
        """Return the key of a file that the cluster lists with both its features and its label, or else None.

        A file that `is_familiar` from an earlier scan is probably cached, so the request for its features counts
        toward the next page. New files never make the listing advance.
        """
        try:
            wanted = _hash_label(format_digest(digest), self._create_label(path, captured))
        except InvalidValue:  # `label` reports it.
            return None
        if await self._search_listing(wanted):
            assert self._encoder is not None
            self._avoidable_requests += 2  # One for the features and one for the label.
            return FeatureKey(digest, self._encoder)
        if is_familiar:
            self._avoidable_requests += 1
        return None

    def _create_label(self, path: str, captured: datetime | None) -> ImageLabel:
        uri = file_uri(path)
        uri = uri if len(uri) <= URI_CHARS_MAX else ""
        return create_label(path, "", choose_label_time(path, captured), time.time(), uri, self._device)

    async def label(
        self,
        image: Features | FeatureKey | bytes,
        path: str,
        captured: datetime | None,
        *,
        is_last_try: bool = True,
        window: SlidingWindow | None = None,
    ) -> bool:
        """Label `image` with its file. If it has no room for another label, return False, and warn on the last try.

        A call in the `window` of a bulk job gives up its place there, and its label travels in a batch.

        Raises `Unreadable`, which affects only this file, on any other failure.
        """
        try:
            label = self._create_label(path, captured)
            if isinstance(image, Features) and image.source is not Source.ENCODER:
                if await self._is_stored(image.key, label):
                    return True
                # Until a page has arrived, this may be a rescan. A batch would come late, when a small memory has
                # dropped the features that it has just read from the disk.
                if not self._has_listed:
                    window = None
            key = image.key if isinstance(image, Features) else image
            if window is not None and isinstance(key, FeatureKey):
                window.step_aside()
                if await self._batcher.try_send(key, label):
                    return True
            await self._retry.run(lambda: get_core(self._cache).send_label(key, label))
        except (InvalidValue, Refused) as error:
            if not isinstance(error, Refused) or error.code is not ProblemCode.TOO_MANY_LABELS:
                raise Unreadable(path, f"not labeled: {error}") from None
            if is_last_try:
                warn(f"{path}: cached, but not labeled, because the same image already has {LABELS_MAX} labels")
            return False
        return True

    async def _is_stored(self, key: FeatureKey, label: ImageLabel) -> bool:
        if self._listing is None:
            name, version = get_encoder_arguments(key.encoder)
            self._listing, self._encoder = self._cache.entries(encoder=name, version=version), key.encoder
        if key.encoder != self._encoder:  # The node has switched models, so the listing says nothing any more.
            async with self._listing_lock:
                self._known.clear()
                self._is_listing_done = True
            return False
        if await self._search_listing(_hash_label(format_digest(key.digest), label)):
            return True
        self._avoidable_requests += 1
        return False

    async def _search_listing(self, wanted: bytes) -> bool:
        """Return whether the hash of a label is among the pages that have paid off so far."""
        if self._listing is not None and self._encoder is not None and wanted not in self._known:
            async with self._listing_lock:
                while self._avoidable_requests >= LABELS_PER_PAGE and not self._is_listing_done:
                    self._avoidable_requests -= LABELS_PER_PAGE
                    await self._fetch_page(self._listing, self._encoder)
        return wanted in self._known

    async def _fetch_page(self, listing: Listing, encoder: EncoderIdentity) -> None:
        self._has_listed = True
        page = None
        with suppress(EdgeCacheError):  # The labels are then sent, which reports any lasting problem.
            page = await listing.fetch_page()
        if page is None:
            self._is_listing_done = True
            return
        stale = set(page[0].stale_labels)
        for entry in page[0].entries:
            is_same_version = entry.version == encoder.version or encoder.is_spelled(entry.version)
            if entry.encoder == encoder.name and is_same_version and not entry.is_query and entry.digest not in stale:
                self._known.update(_hash_label(entry.digest, label) for label in entry.labels if not label.camera)
        self._is_listing_done = len(self._known) >= KNOWN_LABELS_MAX


def _hash_label(digest: str, label: ImageLabel) -> bytes:
    fields = digest, label.name, label.camera, label.time, label.uri, label.device
    return blake2b(ascii(fields).encode(), digest_size=16).digest()
