"""Merges the members' rows into a list with each entry once. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from ...protocol.keys import DIGEST_BYTES, FeatureKey
from ...protocol.label_records import record_key
from ...protocol.labels import names_file
from ...protocol.links import label_encoder
from ...protocol.listing import position_of
from ...protocol.payload import STAMP_MAX

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ...protocol.labels import ImageLabel, LabelQuery
    from ...protocol.listing import FeatureRow, LabelRow, Rows
    from ..discovery.node_id import NodeId


@dataclass(slots=True)
class ListedEntry:
    """The newest features of a key, and the members that hold them and their label record."""

    position: int
    key: FeatureKey
    stamp: int
    size_bytes: int
    is_query: bool
    holders: list[NodeId]
    labels: list[ImageLabel] = field(default_factory=list)
    label_holders: list[NodeId] = field(default_factory=list)
    has_old_features: bool = False
    has_old_labels: bool = True
    is_pruned: bool = False
    label_stamp: int = 0
    has_stale_labels: bool = False
    """Whether the record has yet to be renewed after a put."""

    @property
    def is_old(self) -> bool:
        """Whether members have had both the features and the labels since before the period that was asked for."""
        return self.has_old_features and self.has_old_labels


class MergedRange(NamedTuple):
    """The entries before the position `end`, and the number of those whose keys cannot be listed."""

    entries: list[ListedEntry]
    unlisted: int
    end: int


def find_newest_stamps(keys: Iterable[bytes], responses: Iterable[Rows], encoder: bytes) -> dict[bytes, int]:
    """Return the highest stamp in `responses` for those of the packed `keys` that have a row.

    The row of a hidden key is only counted, whatever its stamp, so it gets `STAMP_MAX`.
    """
    labels = label_encoder(encoder).digest
    wanted = {(position_of(key[:DIGEST_BYTES]), key[DIGEST_BYTES:]): key for key in keys}
    stamps: dict[bytes, int] = {}
    for rows in responses:
        copies = [((row.position, encoder), row.stamp if row.digest else STAMP_MAX) for row in rows.features]
        copies += [((position_of(row.digest), labels), row.stamp) for row in rows.labels]
        for place, stamp in copies:
            if (key := wanted.get(place)) is not None:
                stamps[key] = max(stamp, stamps.get(key, 0))
    return stamps


def join_rows(first: Rows, second: Rows) -> Rows:
    """Add a member's `second` response, which repeats a part of the range, to its `first`."""
    return replace(first, features=first.features + second.features, labels=first.labels + second.labels)


def select_matches(responses: Iterable[Rows], where: LabelQuery, stop: int, limit: int) -> tuple[list[bytes], int]:
    """Return the first `limit` digests before `stop` with a matching label, and the position at which they end."""
    digests = {row.digest for rows in responses for row in rows.labels if any(map(where.matches, row.labels))}
    found = sorted((position_of(digest), digest) for digest in digests)
    if len(found) > limit:
        stop = min(stop, found[limit][0])
    return [digest for position, digest in found if position < stop], stop


def merge_rows(
    responses: Mapping[NodeId, Rows],
    encoder: EncoderIdentity,
    stop: int,
    stamp_of: Callable[[FeatureKey], int],
    last_delete: Callable[[bytes], int],
    where: LabelQuery | None,
) -> tuple[list[ListedEntry], set[int], int]:
    """Return the entries in the range that all `responses` cover, the positions of unlisted ones, and the range's end.

    Copies that a write has superseded, according to `stamp_of`, are left out, and so are old entries.
    Holders are in the order of `responses`. An indexed file of which only the label remains has none.
    Labels outlast a put of their features, but not the `last_delete` of their packed key.
    """
    end = min([stop, *(rows.end for rows in responses.values())])
    entries: dict[bytes, ListedEntry] = {}
    unlisted: set[int] = set()
    for node, rows in responses.items():
        for row in rows.features:
            if row.position >= end:
                continue
            if len(row.digest) != DIGEST_BYTES:
                unlisted.add(row.position)
            elif (entry := entries.get(row.digest)) is None or _rank(entry) < _rank(row):
                if row.stamp >= stamp_of(key := FeatureKey(row.digest, encoder)):
                    entries[row.digest] = ListedEntry(
                        row.position, key, row.stamp, row.size_bytes, row.is_query, [node], has_old_features=row.is_old
                    )
            elif _rank(entry) == _rank(row):
                entry.holders.append(node)
                entry.has_old_features |= row.is_old
    unlisted.difference_update(entry.position for entry in entries.values())
    for rows in responses.values():
        for digest in {row.digest for row in rows.labels}.difference(entries):
            if (position := position_of(digest)) < end:
                key = FeatureKey(digest, encoder)
                entries[digest] = ListedEntry(position, key, 0, 0, False, [], has_old_features=True)
    _attach_labels(entries, responses, stamp_of, last_delete)
    listed = sorted(entries.values(), key=attrgetter("position"))
    listed = [entry for entry in listed if not entry.is_old and (entry.holders or names_file(entry.labels))]
    if where is None:
        return listed, unlisted, end
    for entry in listed:
        entry.labels = list(filter(where.matches, entry.labels))
    return [entry for entry in listed if entry.labels], set(), end


def _rank(copy: ListedEntry | FeatureRow) -> tuple[int, bool]:
    """Order the copies of a key. Adding a query image to the search results does not change its stamp."""
    return copy.stamp, not copy.is_query


def _attach_labels(
    entries: Mapping[bytes, ListedEntry],
    responses: Mapping[NodeId, Rows],
    stamp_of: Callable[[FeatureKey], int],
    last_delete: Callable[[bytes], int],
) -> None:
    newest: dict[bytes, LabelRow] = {}
    for node, rows in responses.items():
        for row in rows.labels:
            if (entry := entries.get(row.digest)) is None:
                continue
            if row.features_stamp < last_delete(entry.key.packed):
                continue
            if (known := newest.get(row.digest)) is None or known.stamp < row.stamp:
                if row.stamp >= stamp_of(record_key(entry.key)):
                    newest[row.digest], entry.labels, entry.label_holders = row, row.labels, [node]
                    entry.has_old_labels = row.is_old
                    entry.has_stale_labels = row.features_stamp < stamp_of(entry.key)
                    entry.is_pruned = row.is_pruned and not entry.has_stale_labels
                    entry.label_stamp = row.stamp
            elif (known.stamp, known.features_stamp, known.labels) == (row.stamp, row.features_stamp, row.labels):
                entry.label_holders.append(node)
                entry.has_old_labels |= row.is_old


def truncate(entries: list[ListedEntry], unlisted: set[int], end: int, limit: int, bytes_max: float) -> MergedRange:
    """Cut the result of `merge_rows` after `limit` entries or `bytes_max`, keeping at least one entry."""
    total_bytes = 0
    for count, entry in enumerate(entries):
        total_bytes += entry.size_bytes
        if count and (count >= limit or total_bytes > bytes_max) and entry.position != entries[count - 1].position:
            entries, end = entries[:count], entry.position
            break
    return MergedRange(entries, sum(position < end for position in unlisted), end)
