"""`edgecache put --label` and `--prune`, which keep labels in step with the files of a directory."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import aclosing, suppress
from datetime import datetime
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote_to_bytes

from ...common.columns import shorten
from ...common.escaping import echo, escape_controls
from ...common.window import SlidingWindow
from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.features import Features, Source
from ...protocol.keys import EncoderIdentity, FeatureKey, format_digest, parse_digest
from ...protocol.labels import URI_CHARS_MAX, create_label
from ..arguments import get_encoder_arguments
from ..errors import Refused
from ..images.capture_time import choose_label_time
from ..images.files import Unreadable, is_excluded
from .concurrency import RetryPolicy
from .formatting import NOT_FOUND, SUCCESS, fail

if TYPE_CHECKING:
    from ...protocol.labels import ImageLabel
    from ...protocol.listing import Entry
    from ..client import Client
    from ..listing import Listing

# A page of up to 1,000 entries costs about as much as this many label requests.
LABELS_PER_PAGE = 32
# The listing ends with the page that reaches this, and other labels are sent. The hashes take about 50 MB.
KNOWN_LABELS_MAX = 500_000


def file_uri(path: str) -> str:
    """Return a URI that distinguishes `path` from files of the same name in other directories or on other machines."""
    absolute = os.path.abspath(path)
    if sys.platform == "win32":
        quoted = Path(absolute).as_uri().removeprefix("file://")
    else:  # The result is the same, but pathlib would take a tenth of the time of a rescan.
        quoted = quote(os.fsencode(absolute))
    return f"file://{quote(socket.gethostname())}{quoted}"


class Labeler:
    """Labels images with their files' names and times, and skips the labels that the cluster is known to have.

    Only a listing can tell which those are, because anyone may have removed a label since the last run. The cluster
    may hold far more entries than the command has files, so the listing advances in step with the requests that it
    could have saved.
    """

    def __init__(self, cache: Client, retry: RetryPolicy) -> None:
        self._cache = cache
        self._retry = retry
        self._listing: Listing | None = None
        self._encoder: EncoderIdentity | None = None  # The one that is being listed.
        self._is_listing_done = False
        self._is_fetching = False
        self._unverified = 0  # The labels sent for cached images since the last page.
        self._known: set[bytes] = set()

    async def label(self, image: Features | bytes, path: str, captured: datetime | None) -> None:
        """Label `image` with its file. Raises `Unreadable`, which affects only this file, on failure."""
        uri, time_s = file_uri(path), choose_label_time(path, captured)
        uri = uri if len(uri) <= URI_CHARS_MAX else ""
        try:
            if isinstance(image, Features) and image.source is not Source.ENCODER:
                label = create_label(path, "", time_s, time.time(), uri)
                if await self._is_stored(image.key, label):
                    return
            await self._retry.run(lambda: self._cache.label(image, name=path, time=time_s, uri=uri))
        except (InvalidValue, Refused) as error:
            raise Unreadable(path, f"cached, but not labeled: {error}") from None

    async def _is_stored(self, key: FeatureKey, label: ImageLabel) -> bool:
        if self._listing is None:
            name, version = get_encoder_arguments(key.encoder)
            self._listing, self._encoder = self._cache.entries(encoder=name, version=version), key.encoder
        if key.encoder != self._encoder:
            return False
        if _hash_label(format_digest(key.digest), label) in self._known:
            return True
        self._unverified += 1
        if self._unverified >= LABELS_PER_PAGE and not self._is_fetching and not self._is_listing_done:
            await self._fetch_page(self._listing, key.encoder)
        return False

    async def _fetch_page(self, listing: Listing, encoder: EncoderIdentity) -> None:
        self._is_fetching, self._unverified, page = True, 0, None
        with suppress(EdgeCacheError):  # The labels are then sent, which reports any lasting problem.
            page = await listing.fetch_page()
        self._is_fetching = False
        if page is None:
            self._is_listing_done = True
            return
        for entry in page[0].entries:
            is_same_version = entry.version == encoder.version or encoder.is_spelled(entry.version)
            if entry.encoder == encoder.name and is_same_version:
                self._known.update(_hash_label(entry.digest, label) for label in entry.labels)
        self._is_listing_done = len(self._known) >= KNOWN_LABELS_MAX


def _hash_label(digest: str, label: ImageLabel) -> bytes:
    fields = digest, label.name, label.camera, label.time, label.uri
    return blake2b(ascii(fields).encode(), digest_size=16).digest()


class Pruner:
    """Removes the labels of files that have changed or are gone. When in doubt, it keeps a label."""

    def __init__(self, paths: Sequence[str], exclude: Sequence[str]) -> None:
        """Prune below the directories among `paths`. Raises `InvalidValue` if there is none."""
        self._folders = {file_uri(path).rstrip("/") + "/": path for path in paths if os.path.isdir(path)}
        if not self._folders:
            raise InvalidValue(f"--prune: {paths[0]} is not a directory")
        self._exclude = exclude
        self._digests: dict[str, bytes] = {}  # By URI.
        self._is_unmounted: dict[str, bool] = {}  # By the nearest existing directory of a missing file.
        self._unreadable: str | None = None

    def record_labeled(self, path: str, digest: bytes) -> None:
        self._digests[file_uri(path)] = digest

    def record_unreadable(self, folder: str) -> None:
        self._unreadable = folder

    async def prune(self, cache: Client, *, prints_lines: bool) -> int:
        """Remove the outdated labels, report them and return the exit status."""
        if self._unreadable is not None:
            return fail(NOT_FOUND, f"nothing was pruned, because {self._unreadable} cannot be read")
        retry, entries = RetryPolicy(cache), cache.entries()
        present = set(self._digests.values())
        outdated = [
            (entry, label)
            async for entry in entries
            for label in entry.labels
            if self._is_outdated(label, parse_digest(entry.digest))
        ]

        async def remove(item: tuple[Entry, ImageLabel]) -> str:
            entry, label = item
            await retry.run(
                lambda: cache.unlabel(entry.digest, uri=label.uri, encoder=entry.encoder, version=entry.version)
            )
            return _describe_pruned(entry.digest, label.name, is_moved=parse_digest(entry.digest) in present)

        async with aclosing(SlidingWindow().map(remove, outdated)) as lines:
            async for line in lines:
                if prints_lines:
                    echo(escape_controls(line))
        echo(f"{len(outdated):,} {'label' if len(outdated) == 1 else 'labels'} pruned", file=sys.stderr)
        for folder in [folder for folder, is_unmounted in self._is_unmounted.items() if is_unmounted]:
            fail(SUCCESS, f"{folder} is empty or unreadable and may be unmounted; remove it to prune its labels")
        return fail(NOT_FOUND, f"outdated labels may remain: {entries.warning}") if entries.warning else SUCCESS

    def _is_outdated(self, label: ImageLabel, digest: bytes) -> bool:
        prefixes = [prefix for prefix in self._folders if label.uri.startswith(prefix)]
        if label.camera or not prefixes:
            return False
        if label.uri in self._digests:
            return self._digests[label.uri] != digest
        relative = os.fsdecode(unquote_to_bytes(label.uri.removeprefix(prefixes[0])))
        return self._is_gone(self._folders[prefixes[0]], relative.split("/"))

    def _is_gone(self, folder: str, names: Sequence[str]) -> bool:
        """Return whether the file at the relative path `names` has certainly been deleted or moved."""
        paths = [os.path.join(folder, *names[:count]) for count in range(1, len(names) + 1)]
        if any(is_excluded(path, self._exclude) for path in (folder, *paths)):
            return False
        for parent, path in zip([folder, *paths], paths, strict=False):
            try:
                os.lstat(path)
            except FileNotFoundError:
                if parent not in self._is_unmounted:
                    self._is_unmounted[parent] = _may_be_unmounted(parent)
                return not self._is_unmounted[parent]
            except (OSError, ValueError):
                return False
        return False


def _describe_pruned(digest: str, name: str, *, is_moved: bool) -> str:
    """Return the line for a pruned label. A moved image is marked, so that the user does not delete it."""
    if not sys.stdout.isatty():
        return f"{digest}  {name}  pruned, moved" if is_moved else f"{digest}  {name}  pruned"
    if is_moved:
        return f"{shorten(name, 26)}  pruned, moved"
    return f"{shorten(name, 26)}  pruned  {digest.removeprefix('sha256:')}"  # `edgecache rm` needs the whole digest.


def _may_be_unmounted(folder: str) -> bool:
    """Return whether `folder` looks like a mount point without its file system, or a broken link to one."""
    try:
        return all(name.startswith(".") for name in os.listdir(folder))
    except OSError:
        return True
