"""A record tells the labels that were removed from those that were lost."""

import random

import msgspec
import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.fences import STAMPS_PER_S
from edgecache.protocol.keys import EncoderIdentity, SearchableKey
from edgecache.protocol.label_records import (
    REMOVALS_MAX,
    LabelRecord,
    Removal,
    find_lost_labels,
    merge_records,
    merge_removals,
    pack_record,
    record_key,
    unpack_record,
)
from edgecache.protocol.labels import ImageLabel, add_label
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


def test_ancestor_adds_nothing_to_any_later_version():
    labels = [FILE, ARTICLE, ImageLabel("b.jpg", uri="file://pc/b.jpg", device="pc"), ImageLabel("", "door", 9e8, 9e8)]
    rng = random.Random(0)
    for _ in range(50):
        versions = [LabelRecord([], 0, removals=())]
        for stamp in range(1, 12):
            last, label = versions[-1], rng.choice(labels)
            if label in last.labels:
                removals = merge_removals([*last.removals, Removal.of(label, 2 * stamp - 1)])
                versions.append(LabelRecord([each for each in last.labels if each != label], 0, removals=removals))
            else:
                versions.append(LabelRecord(add_label(last.labels, label), 0, removals=last.removals))
            for earlier, ancestor in enumerate(versions):
                assert merge_records(versions[-1], 2 * stamp, ancestor, 2 * earlier) is None


def test_merge_has_the_labels_and_removals_of_both_versions():
    new = ImageLabel("new")
    one = LabelRecord([ARTICLE], 0, removals=(Removal.of(FILE, 5),))
    other = LabelRecord([FILE, ARTICLE, new], 0, removals=(), additions=())
    for merged in merge_records(one, 6, other, 7), merge_records(other, 7, one, 6):
        assert (set(merged.labels), merged.removals) == ({ARTICLE, new}, one.removals)


def test_removal_of_a_camera_spares_the_later_sightings_of_the_other_side():
    early, late = ImageLabel("", "door", 100, 100), ImageLabel("", "door", 300, 300)
    unlabeled = LabelRecord([], 0, removals=(Removal.of(early, 200 * STAMPS_PER_S),))
    other = LabelRecord([late, early], 0, removals=())
    assert merge_records(unlabeled, 400 * STAMPS_PER_S, other, 300 * STAMPS_PER_S).labels == [late]


def test_removal_names_its_device_in_a_field_that_0_13_0_ignores():
    mine, theirs = (ImageLabel("a.jpg", uri=f"file://{host}/a.jpg", device=host) for host in ("mine", "theirs"))
    removal = Removal.of(mine, 5)
    assert (removal.matches(mine), removal.matches(theirs)) == (True, False)
    released = msgspec.defstruct("Removal", ["stamp", "name_hash", "path_hash"], array_like=True)
    rewritten = msgspec.msgpack.encode(msgspec.msgpack.decode(msgspec.msgpack.encode(removal), type=released))
    assert msgspec.msgpack.decode(rewritten, type=Removal).includes(removal)


def test_labels_that_a_member_of_0_13_0_has_restored_are_not_removed_again():
    pruned = LabelRecord([], 0, is_pruned=True, removals=(Removal.of(FILE, 5),), additions=())
    assert merge_records(LabelRecord([FILE], 0, removals=()), 9, pruned, 6).labels == [FILE]
