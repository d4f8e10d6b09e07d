"""Which entries outlast their turn in the eviction order."""

import pytest
from edgecache.node.indexed_files.retention import REPRIEVES_MAX, REPRIEVES_PER_EVICTION, RetentionRules
from edgecache.node.tiers.tier import Need
from edgecache.protocol.label_records import pack_pruned_record, pack_record, record_key
from edgecache.protocol.links import label_encoder

from .helpers import MODEL, SIGHTING, features_of, key_of, label_of

FEATURES = key_of(0).packed
LABEL = record_key(key_of(0)).packed


def create_rules(*, is_held=True, is_marked=False, stamp=0):
    return RetentionRules(
        find_encoder={each.digest: each for each in (MODEL, label_encoder(MODEL.digest))}.get,
        knows_encoders=lambda: True,
        last_delete=lambda key: stamp,
        may_be_held=lambda key: is_held,
        is_file_label_held=lambda key: is_marked and key == LABEL,
    )


@pytest.mark.parametrize(
    ("key", "is_protected", "cluster", "need"),
    [
        (FEATURES, False, {"is_held": True}, Need.NONE),  # Any key may be held while a key list is missing.
        (FEATURES, False, {"is_marked": True}, Need.FILE),
        (FEATURES, True, {"is_held": False}, Need.FILE),
        (LABEL, False, {}, Need.LABEL),
        (LABEL, True, {}, Need.FILE_LABEL),
        (LABEL, True, {"is_held": False}, Need.LOST_LABEL),
        (LABEL, False, {"is_held": False}, Need.NONE),
    ],
)
def test_need(key, is_protected, cluster, need):
    assert create_rules(**cluster).need_of(key, is_protected=is_protected) is need


def test_file_label_has_no_camera_and_describes_the_current_features():
    records = [pack_record(features_of(0), labels) for labels in ([SIGHTING, label_of(0)], [SIGHTING], [])]
    others = [pack_pruned_record(key_of(0), 0), features_of(0)]
    assert list(map(create_rules().is_file_label, records + others)) == [True, False, False, False, False]
    assert not create_rules(stamp=1).is_file_label(records[0])


def test_eviction_from_memory_proceeds_when_every_victim_is_needed():
    rules = create_rules()
    reprieved = [rules.reprieve(is_needed=True) for _ in range(10 * REPRIEVES_MAX)]
    assert all(reprieved[:REPRIEVES_MAX])
    assert reprieved[-100:].count(False) == 100 // (REPRIEVES_PER_EVICTION + 1)
