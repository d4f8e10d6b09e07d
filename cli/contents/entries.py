"""The `ls`, `export` and `import` commands."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from ...common.escaping import echo, escape_controls
from ...common.progress import ProgressBar
from ...protocol.coverage import describe_vanished
from ...protocol.errors import InvalidValue
from ...protocol.labels import LABELS_MAX
from ..exports.exporting import IncompleteExport, export_entries, has_vector, holds_vectors
from ..exports.importing import Import
from ..exports.manifest import read_manifest
from ..support.absent_members import report_incomplete
from ..support.fit_check import FitCheck
from ..support.formatting import NOT_FOUND, SUCCESS, format_size, warn
from ..support.label_text import NO_LABEL, describe_label, format_exported_path, format_label, label_to_dict
from ..support.terminal import format_table, hide_internal_names, is_terminal, say, short_digest
from ..support.time_filters import explain_bare_date

if TYPE_CHECKING:
    from ...client.client import Client
    from ...client.listing import Listing
    from ...protocol.listing import Entry

LOG_INTERVAL_S = 30.0

_FILTERS = "encoder", "version", "camera", "since", "until", "added_since"
_BACKUP_REMEDY = (
    "To back them up, stop each node, copy its data directory and start it again. The directory is --data-dir, "
    "/var/lib/edgecache for the service, or else ~/.local/share/edgecache. It lacks the entries that are only in "
    "memory, as with --disk 0 or --disk-admit second-use."
)
_INCOMPLETE = "no_space", "unsaved", "unverifiable", "too_many_labels"
_SKIPPED = {
    "present": "already cached",
    "deleted": "deleted or overwritten in this cluster (--overwrite stores them)",
    "unverifiable": "possibly deleted since the export, too long ago to tell (--overwrite stores them)",
    "expired": "older than --max-age",
    "no_space": "too large for any node (increase --memory or --disk)",
    "unsaved": "only in memory, because a disk is full or failing (see edgecache status, then import again)",
    "too_many_labels": f"without room for all exported labels, since an image has at most {LABELS_MAX}",
    "failed": "not imported because of errors",
}


async def ls(cache: Client, arguments: argparse.Namespace) -> int:
    """Print each entry as its page arrives, and then the totals on standard error."""
    explain_bare_date(arguments.until)
    listing, count, size_bytes = _list(cache, arguments), 0, 0
    while (fetched := await listing.fetch_page()) is not None:
        if not (entries := fetched[0].entries):
            continue
        if arguments.json:
            rows = map(_format_json, entries)
            sys.stdout.write((",\n" if count else "[") + ",\n".join(rows))
        elif is_terminal() and not arguments.quiet:
            lines = _format_page(entries, shows_file_times=bool(arguments.since or arguments.until))
            echo("\n".join(lines[1:] if count else lines))
        else:
            echo("\n".join(entry.digest if arguments.quiet else _format_entry(entry) for entry in entries))
        count += len(entries)
        size_bytes += sum(entry.size_bytes for entry in entries)
    if arguments.json:
        echo("]" if count else "[]")
    sys.stdout.flush()
    if not arguments.json and not arguments.quiet:
        echo(f"{_count_entries(count)}, {format_size(size_bytes)}", file=sys.stderr)
    _report_omissions(listing, "listed")
    return report_incomplete(listing.warning, allow_partial=arguments.partial)


async def export(cache: Client, arguments: argparse.Namespace) -> int:
    explain_bare_date(arguments.until)
    path, listing = Path(arguments.output), _list(cache, arguments)
    if holds_vectors(path):
        await _check_one_encoder(cache, arguments)
    filters = {name: value for name in _FILTERS if (value := getattr(arguments, name)) is not None}
    with ProgressBar("Exporting", log_interval_s=LOG_INTERVAL_S) as bar:
        try:
            summary = await export_entries(
                listing,
                path,
                filters=filters,
                pooling=arguments.pooling,
                path_of=format_exported_path,
                allow_partial=arguments.partial,
                replace=arguments.replace,
                progress=lambda done: bar.update(listing.progress, _count_entries(done.entries)),
            )
        except IncompleteExport:
            bar.close()
            _report_omissions(listing, "exported", _BACKUP_REMEDY)
            raise
    if arguments.json:
        totals = {"entries": summary.entries, "size_bytes": summary.size_bytes, "unlisted": listing.unlisted}
        gaps = {"warning": listing.warning, "unanswered": sorted(listing.unanswered)}
        echo(json.dumps({"path": str(path), **totals, **gaps}))
    else:
        say(escape_controls(f"exported {_count_entries(summary.entries)} to {path}"))
    _report_omissions(listing, "exported", _BACKUP_REMEDY)
    return report_incomplete(listing.warning, allow_partial=arguments.partial)


async def import_(cache: Client, arguments: argparse.Namespace) -> int:
    if holds_vectors(directory := Path(arguments.input)):
        raise InvalidValue(f"{directory}: a file of vectors cannot be imported; export to a directory instead")
    manifest = read_manifest(directory)
    if manifest.warning:
        warn(f"this export is partial: {manifest.warning}")
    total, fit = manifest.entries, FitCheck()
    with ProgressBar("Importing", total, unit="entries", log_interval_s=LOG_INTERVAL_S) as bar:

        def report(message: str) -> None:
            with bar.suspend():
                warn(message)

        job = Import(
            cache,
            directory,
            manifest,
            overwrite=arguments.overwrite,
            on_problem=report,
            on_progress=bar.update,
            on_cached=fit.record,
        )
        await job.run()
    if warning := await fit.describe_evictions(cache):
        warn(warning)
    counts = job.counts
    if arguments.json:
        echo(json.dumps({"entries": total, **counts, "withdrawn": job.withdrawn, "warning": warning}))
    else:
        details = [f"{counts[name]:,} {reason}" for name, reason in _SKIPPED.items() if counts[name]]
        if job.withdrawn:
            details.append(f"removed the withdrawn labels of {_count_entries(job.withdrawn)}")
        say("; ".join([f"imported {counts['stored']:,} of {_count_entries(total)}", *details]))
    is_partial = job.has_errors or warning or any(counts[name] for name in _INCOMPLETE)
    # Under --max-age, every backup has some expired entries. One that has nothing else restores nothing.
    is_too_old = counts["expired"] and not counts["stored"] and not counts["present"]
    return NOT_FOUND if is_partial or is_too_old else SUCCESS


def _list(cache: Client, arguments: argparse.Namespace, encoder: str | None = None) -> Listing:
    """Return the listing that the options select, restricted to `encoder`, a NAME@VERSION, if it is given."""
    filters = {flag: getattr(arguments, flag) for flag in ("camera", "since", "until", "added_since")}
    return cache.entries(encoder=encoder, **filters)


async def _check_one_encoder(cache: Client, arguments: argparse.Namespace) -> None:
    """Raise `InvalidValue` if several encoders have matching entries, before the first has been exported in full."""
    first = await _list(cache, arguments).fetch_page()
    if first is None or len(first[0].encoders) < 2:
        return
    used = []
    for encoder in first[0].encoders:
        listing = _list(cache, arguments, encoder)
        while (fetched := await listing.fetch_page()) is not None:
            if any(map(has_vector, fetched[0].entries)):
                used.append(encoder)
                break
    if len(used) > 1:
        raise InvalidValue(
            f"a file of vectors takes one encoder, but there are {', '.join(used)}. "
            "Select one with --encoder and --version."
        )


def _format_json(entry: Entry) -> str:
    fields = msgspec.to_builtins(entry)
    if entry.labels:
        fields["labels"] = list(map(label_to_dict, entry.labels))
    return json.dumps(fields)


def _format_entry(entry: Entry) -> str:
    columns = entry.digest, f"{entry.encoder}@{entry.version}", f"{format_size(entry.size_bytes):>9}"
    mark = _mark_of(entry)
    return escape_controls("  ".join([*columns, *([mark] if mark else map(format_label, entry.labels))]))


def _mark_of(entry: Entry) -> str:
    """Return why searches omit `entry`, or an empty string."""
    if entry.is_query:
        return "(query)"
    return "(pruned)" if entry.is_pruned else ""


def _format_page(entries: list[Entry], *, shows_file_times: bool) -> list[str]:
    """Return a heading and a row per entry for a terminal, with the labeled entries first and sorted by name."""
    labeled, unlabeled = [], []
    for entry in entries:
        encoder = hide_internal_names(f"{entry.encoder}@{entry.version}")
        cells = short_digest(entry.digest), format_size(entry.size_bytes), encoder
        if entry.is_query or not entry.labels:
            unlabeled.append((_mark_of(entry) or NO_LABEL, *cells))
            continue
        more = f" and {len(entry.labels) - 1} more" if len(entry.labels) > 1 else ""
        labeled.append((describe_label(entry.labels[0], shows_file_time=shows_file_times) + more, *cells))
    return format_table(
        [("FILE", "DIGEST", "SIZE", "ENCODER"), *sorted(labeled), *unlabeled], right_aligned=[2], whole=[1, 3]
    )


def _report_omissions(listing: Listing, verb: str, remedy: str = "") -> None:
    """Print what `listing` lacks although it counts as complete. `remedy` concerns the entries with hidden keys."""
    if notice := describe_vanished(listing.vanished - listing.unanswered):
        warn(notice)
    if listing.unlisted:
        kinds = "name: keys, namespaces, texts and entries of the earliest releases"
        notice = f"{_count_entries(listing.unlisted)} cannot be {verb}, because nodes do not list {kinds}"
        warn(f"{notice}. {remedy}" if remedy else notice)


def _count_entries(count: int) -> str:
    return f"{count:,} {'entry' if count == 1 else 'entries'}"
