"""Streams a listing into an export."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.function_encoders import is_calls_version
from ...protocol.label_records import record_key
from .manifest import MANIFEST_NAME, DamagedExport, read_manifest
from .packs import PackExport, open_pack_export
from .vectors import SUFFIXES, PathFormatter, VectorExport, count_vectors, get_uri, open_vector_export

if TYPE_CHECKING:
    from ...client.listing import Listing
    from ...protocol.listing import Entry

_OTHER_SUFFIXES = ".npy", ".safetensors", ".csv", ".tsv", ".json", ".jsonl", ".zip", ".tar", ".gz", ".h5", ".arrow"


class IncompleteExport(EdgeCacheError):
    """An export was abandoned, because it would have been empty, lacked a member's entries or lost a backup's."""


@dataclass(slots=True)
class ExportSummary:
    entries: int = 0
    size_bytes: int = 0
    """The size of the features as they are stored."""


def holds_vectors(path: Path) -> bool:
    return path.suffix.lower() in SUFFIXES


def has_vector(entry: Entry) -> bool:
    """Return whether search could return `entry`. A query, a pruned image or a cached function's call is no result."""
    return not entry.is_query and not entry.is_pruned and not is_calls_version(entry.encoder, entry.version)


async def export_entries(
    listing: Listing,
    path: Path,
    *,
    filters: dict[str, str],
    pooling: str | None = None,
    path_of: PathFormatter = get_uri,
    allow_partial: bool = False,
    replace: bool = False,
    progress: Callable[[ExportSummary], None] = lambda summary: None,
) -> ExportSummary:
    """Write the entries of `listing` to `path`, which is a Parquet or npz file or else a directory of packs.

    `filters` has the options that `listing` was made with. After any exception, whatever was at `path` is unchanged.
    `path_of` spells the file of a label in a file of vectors.

    Raises:
        IncompleteExport: If there are no entries, or a member does not respond and `allow_partial` is false. Unless
            `replace` is set, also if `path` has a backup with a key, label or put that this export has lost, a backup
            whose keys cannot be read, or more vectors than this partial export.
    """
    summary, stamp = ExportSummary(), None
    with _open(path, pooling, filters, path_of) as export:
        while (fetched := await listing.fetch_page(with_payloads=True)) is not None:
            page, payloads = fetched
            stamp = page.stamp if stamp is None else stamp
            if listing.warning and not allow_partial:
                raise IncompleteExport(f"Nothing was exported (--partial exports the rest): {listing.warning}")
            records = {record.key.packed: record for record in payloads[len(page.entries) :]}
            for entry, features in zip(page.entries, payloads, strict=False):
                if holds_vectors(path) and not has_vector(entry):
                    continue
                export.add(entry, features, records.get(record_key(features.key).packed))
                summary.entries += 1
                summary.size_bytes += features.nbytes
            progress(summary)
        if not summary.entries:
            raise IncompleteExport("nothing was exported, because no entry that can be listed matches")
        if not replace:
            if isinstance(export, PackExport):
                _check_backup(path, export, listing.warning)
            elif listing.warning:
                _check_vectors(path, summary.entries, listing.warning)
        export.finish(stamp or 0, listing.warning)
    return summary


def _check_backup(directory: Path, export: PackExport, warning: str) -> None:
    """Raise `IncompleteExport` unless `export` is known to lose nothing of the backup in `directory`."""
    if not (reason := _describe_loss(directory, export)):
        return
    suggestion = shlex.quote(f"{directory.resolve()}-{time.strftime('%Y-%m-%d-%H%M%S')}")
    message = (
        f"{directory} was kept, because {reason}. Export to a new directory, such as {suggestion}, or add --replace. "
        "After a wiped disk, import it first."
    )
    raise IncompleteExport(f"{message} Note that {warning}" if warning else message)


def _describe_loss(directory: Path, export: PackExport) -> str:
    """Return what replacing the backup in `directory` could lose, or an empty string."""
    if not (directory / MANIFEST_NAME).exists():  # Any packs are those of an interrupted export.
        return ""
    try:
        earlier = read_manifest(directory)
        missing = export.count_losses(earlier)
    except (OSError, DamagedExport) as error:
        return f"it cannot be compared with this export ({error})"
    losses = []
    if missing.entries:
        losses.append(f"{missing.entries:,} of its {earlier.entries:,} entries")
    if missing.labels:
        losses.append(f"the labels of {missing.labels:,} of its entries")
    if missing.puts:
        losses.append(f"the values that were put for {missing.puts:,} of its entries")
    return f"this export lacks {' and '.join(losses)}" if losses else ""


def _check_vectors(path: Path, entries: int, warning: str) -> None:
    """Raise `IncompleteExport` if `path` has more vectors than the `entries` of a partial export.

    Its keys do not matter, because a file of vectors is no backup, and a nightly one has only the latest additions.
    """
    try:
        earlier = count_vectors(path)
    except (OSError, ValueError):
        return
    if earlier > entries:
        raise IncompleteExport(
            f"{path} was kept, because it has {earlier:,} entries and this partial export has {entries:,}. "
            f"Export to another path, or add --replace. Note that {warning}"
        )


def _open(
    path: Path, pooling: str | None, filters: dict[str, str], path_of: PathFormatter
) -> AbstractContextManager[PackExport | VectorExport]:
    if holds_vectors(path):
        return open_vector_export(path, pooling, path_of)
    if path.name == "-" or path.suffix.lower() in _OTHER_SUFFIXES or (path.exists() and not path.is_dir()):
        raise InvalidValue(f"{path}: expected a directory, or a file that ends in {' or '.join(SUFFIXES)}")
    if pooling is not None:
        raise InvalidValue(f"--pooling applies only to {' and '.join(SUFFIXES)} files; packs keep every token")
    return open_pack_export(path, filters)
