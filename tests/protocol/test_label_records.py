"""A record tells the labels that were removed from those that were lost."""

import msgspec
import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey
from edgecache.protocol.label_records import (
    REMOVALS_MAX,
    LabelRecord,
    Removal,
    find_lost_labels,
    merge_removals,
    pack_record,
    record_key,
    unpack_record,
)
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.notes import NoteArray

FEATURES = payloads.encode(np.ones((1, 4), np.float32), SearchableKey(bytes(32), EncoderIdentity.declared("m", "1")))
FILE, ARTICLE = ImageLabel("a.jpg", uri="file://shop/photos/a.jpg"), ImageLabel("article-1")
EXPORTED = pack_record(FEATURES, [FILE, ARTICLE]).with_stamp(10)


def with_removals(*removals):
    return LabelRecord([], 0, removals=merge_removals(removals))


def test_only_a_later_removal_of_the_same_label_accounts_for_it():
    retyped = ImageLabel("./a.jpg", uri=FILE.uri)
    assert find_lost_labels(EXPORTED, with_removals(Removal.of(retyped, 11))) == [ARTICLE]
    assert find_lost_labels(EXPORTED, with_removals(Removal.of(FILE, 9))) == [FILE, ARTICLE]
    namesake = ImageLabel("a.jpg", uri="file://shop/old/a.jpg")
    assert find_lost_labels(EXPORTED, with_removals(Removal.of(namesake, 11))) == [FILE, ARTICLE]


def test_joined_period_accounts_for_its_sightings():
    sightings = [ImageLabel(f"{time}.jpg", "sign", time, time) for time in (100, 200, 300)]
    joined = LabelRecord([ImageLabel("100.jpg", "sign", 100, 200)], 0, removals=())
    assert find_lost_labels(pack_record(FEATURES, sightings), joined) == sightings[2:]


def test_forgotten_removals_bring_no_label_back():
    others = [Removal.of(ImageLabel(f"{stamp}"), stamp) for stamp in range(20, 20 + 2 * REMOVALS_MAX)]
    record = with_removals(Removal.of(FILE, 11), *others)
    assert len(record.removals) == REMOVALS_MAX
    assert find_lost_labels(EXPORTED, record) == []
    assert find_lost_labels(EXPORTED.with_stamp(others[-1].stamp), record) == [FILE, ARTICLE]


def test_last_write_to_a_record_of_0_12_may_have_removed_any_label():
    data = msgspec.msgpack.encode([[], 0, b"", b"", False])
    note = {"labels": NoteArray("U8", [len(data)], data)}
    entry = payloads.encode(np.zeros((1, 1), np.float32), record_key(FEATURES.key), exact=True, note=note)
    assert find_lost_labels(EXPORTED, unpack_record(entry, 0)) == [FILE, ARTICLE]
    assert find_lost_labels(EXPORTED, unpack_record(entry.with_stamp(11), 0)) == []
