"""Merging the members' rows, cutting a page, and the windows of sorted keys that supply the rows."""

import asyncio
import math
from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.node.listing import windows
from edgecache.node.listing.merging import ListedEntry, merge_rows, truncate
from edgecache.node.listing.windows import IDLE_S, WINDOWS_MAX, KeyWindows, SortedDigests
from edgecache.protocol.keys import EncoderIdentity, digest_of
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.protocol.listing import POSITION_END, FeatureRow, LabelRow, Rows, position_of
from edgecache.protocol.messages import ListEntries
from edgecache.simulations.checkers.consistency.numbered import numbered_key
from edgecache.simulations.machines.virtual_time import in_virtual_time

ENCODER, DIGEST = EncoderIdentity.declared("mine", "1"), b"a" * 32
DOOR, YARD = ImageLabel("", "door", 1, 1), ImageLabel("", "yard", 1, 1)


def copy(stamp=5, *, is_query=False, is_old=False):
    return FeatureRow(1, DIGEST, stamp, 10, is_query, is_old)


def merge(copies, labels=(), where=None):
    """Merge one row of each member. The last write to any key has the stamp 5."""
    responses = {
        name: Rows(9, [row], list(labels[at : at + 1]))
        for at, (name, row) in enumerate(zip("abc", copies, strict=False))
    }
    return merge_rows(responses, ENCODER, 9, lambda key: 5, lambda key: 5, where)[0]


@pytest.mark.parametrize(
    ("copies", "holders"),
    [
        ([copy(), copy()], "ab"),
        ([copy(), copy(6), copy()], "b"),
        ([copy(is_query=True), copy(), copy(is_query=True)], "b"),
        ([copy(4)], None),
        ([copy(), copy(is_old=True), copy()], None),
        ([copy(is_old=True), copy(6)], "b"),
    ],
)
def test_entry_is_listed_with_the_holders_of_its_newest_copy_unless_that_is_old_or_superseded(copies, holders):
    assert ["".join(entry.holders) for entry in merge(copies)] == ([] if holders is None else [holders])


def record(label, stamp=5, features_stamp=5, *, is_old=False):
    return LabelRow(DIGEST, stamp, features_stamp, [label], is_old)


@pytest.mark.parametrize(
    ("labels", "listed"),
    [
        ([record(DOOR), record(DOOR)], [([DOOR], "ab")]),
        ([record(DOOR), record(YARD)], [([DOOR], "a")]),
        ([record(DOOR), record(YARD, 6), record(DOOR)], [([YARD], "b")]),
        ([record(DOOR, 4), record(DOOR, 5, 4)], []),
        ([record(DOOR), record(DOOR, is_old=True), record(DOOR)], []),
        ([record(DOOR, is_old=True)], []),
    ],
)
def test_old_features_are_listed_only_for_a_new_label_record_that_is_current(labels, listed):
    entries = merge([copy(is_old=True)] * 3, labels)
    assert [(entry.labels, "".join(entry.label_holders)) for entry in entries] == listed


def test_filter_keeps_only_the_matching_labels_and_their_entries():
    labels = [LabelRow(DIGEST, 5, 5, [DOOR, YARD])]
    assert [entry.labels for entry in merge([copy()], labels, LabelQuery("yard"))] == [[YARD]]
    assert merge([copy()], labels, LabelQuery("roof")) == []


def test_range_ends_where_the_slowest_member_stopped_and_counts_each_hidden_key_once():
    hidden = [FeatureRow(position, b"", 5, 10, False) for position in (1, 2, 3)]
    responses = {"a": Rows(9, hidden, []), "b": Rows(3, [copy(), hidden[1]], [])}
    entries, unlisted, end = merge_rows(responses, ENCODER, 7, lambda key: 0, lambda key: 0, None)
    assert (len(entries), unlisted, end) == (1, {2}, 3)


@pytest.mark.parametrize(
    ("limit", "bytes_max", "expected"),
    [
        (9, math.inf, (4, 2, 9)),
        (1, math.inf, (1, 0, 3)),
        (2, math.inf, (3, 1, 5)),
        (9, 1, (1, 0, 3)),
        (9, 40, (4, 2, 9)),
        (9, 39, (3, 1, 5)),
    ],
)
def test_page_is_never_empty_and_never_cut_within_a_position(limit, bytes_max, expected):
    entries = [
        ListedEntry(position, numbered_key(0), stamp=0, size_bytes=10, is_query=False, holders=[])
        for position in (1, 3, 3, 5)
    ]
    page = truncate(entries, {4, 5}, 9, limit, bytes_max)
    assert (len(page.entries), page.unlisted, page.end) == expected


@pytest.mark.parametrize(
    ("start", "stop", "limit", "positions", "end"),
    [(0, 99, 4, [1, 3, 3, 5], 9), (0, 99, 1, [1], 2), (0, 99, 2, [1, 3, 3], 4), (3, 5, 9, [3, 3], 5)],
)
def test_selection_ends_just_after_its_last_position(start, stop, limit, positions, end):
    found, stopped = SortedDigests(np.array([1, 3, 3, 5]), np.zeros(4, "V32"), 9).select(start, stop, limit)
    assert ([position for position, _ in found], stopped) == (positions, end)


DIGESTS = sorted((digest_of(b"%d" % number) for number in range(12)), key=position_of)


def create_windows():
    store = Mock(count_of=lambda encoder: encoder == ENCODER.digest)
    store.scan_keys.side_effect = lambda encoder: [[digest + encoder] for digest in [*DIGESTS, DIGESTS[0]]]
    return KeyWindows(store), store.scan_keys


def request(listing=1, start=0, encoder=ENCODER.digest):
    return ListEntries(listing, encoder, start, POSITION_END, 100, 1000)


@in_virtual_time
async def test_window_serves_the_later_pages_of_its_listing_until_it_is_idle():
    key_windows, scan = create_windows()
    for at in range(1, 4):
        found, _ = await key_windows.select(request(start=position_of(DIGESTS[at])), 1)
        assert ([digest for _, digest in found], scan.call_count) == (DIGESTS[at:], 1)
        await asyncio.sleep(IDLE_S - 1)
    assert (len((await key_windows.select(request(), 1))[0]), scan.call_count) == (len(DIGESTS), 2)
    await asyncio.sleep(IDLE_S - 1)
    assert (len((await key_windows.select(request(), 1))[0]), scan.call_count) == (len(DIGESTS), 2)
    await asyncio.sleep(IDLE_S + 1)
    assert (len((await key_windows.select(request(), 1))[0]), scan.call_count) == (len(DIGESTS), 3)
    assert await key_windows.select(request(encoder=bytes(32)), 1) == ([], POSITION_END)


@in_virtual_time
async def test_unfinished_or_abandoned_scan_yields_an_empty_range(monkeypatch):
    monkeypatch.setattr(windows, "offload_if_large", lambda *_: asyncio.sleep(100))
    key_windows, scan = create_windows()
    assert await key_windows.select(request(), 1) == ([], 0)
    assert await key_windows.select(request(start=5), 1) == ([], 5)
    assert scan.call_count == 2
    waiting = asyncio.ensure_future(key_windows.select(request(2), 1))
    await asyncio.sleep(0)
    await key_windows.close()
    assert await waiting == ([], 0)


@in_virtual_time
async def test_listing_without_room_for_a_window_waits_until_another_has_been_read():
    key_windows, scan = create_windows()
    results = await asyncio.gather(*(key_windows.select(request(each), 1) for each in range(WINDOWS_MAX + 1)))
    assert [end for _, end in results] == [POSITION_END] * WINDOWS_MAX + [0]
    for listing, scans in (1, 0), (WINDOWS_MAX, 1), (1, 1), (0, 2):  # The least recently used window goes.
        assert (await key_windows.select(request(listing), 1))[1] == POSITION_END
        assert scan.call_count == WINDOWS_MAX + scans


@in_virtual_time
async def test_crowded_window_is_cut_back_and_the_next_starts_where_it_ends(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_KEYS", 3)
    (key_windows, _), start, pages = create_windows(), 0, []
    while start < POSITION_END:
        found, start = await key_windows.select(request(start=start), 1)
        pages.append([digest for _, digest in found])
    assert pages == [DIGESTS[:3], DIGESTS[3:6], DIGESTS[6:]]
