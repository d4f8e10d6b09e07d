"""The repair of a cloud object never keeps or uploads a replaced value."""

import pytest
from edgecache.node.writes.key_repair import NO_OBJECT, KeyAction, KeyStamps


@pytest.mark.parametrize(
    ("stamps", "current", "expected"),
    [
        pytest.param(KeyStamps(20, 20, NO_OBJECT, 0), 20, KeyAction.UPLOAD, id="put that was never uploaded"),
        pytest.param(KeyStamps(20, 20, 10, 0), 20, KeyAction.UPLOAD, id="overwrite"),
        pytest.param(KeyStamps(20, 20, 20, 0), None, KeyAction.KEEP, id="upload that had completed"),
        pytest.param(KeyStamps(20, 20, 10, 0), None, KeyAction.DELETE, id="delete, or an evicted overwrite"),
        pytest.param(KeyStamps(0, 20, 5, 25), 10, KeyAction.DELETE, id="member with a replaced value"),
        pytest.param(KeyStamps(20, 20, 30, 0), None, KeyAction.DELETE, id="object that another cluster stamped"),
        pytest.param(KeyStamps(0, 20, 30, 40), None, KeyAction.KEEP, id="newer write whose tombstone is gone"),
        pytest.param(KeyStamps(0, 20, 30, 25), None, KeyAction.KEEP, id="newer write that has yet to arrive"),
        pytest.param(KeyStamps(0, 20, 30, 40), 35, KeyAction.UPLOAD, id="cluster that is newer still"),
    ],
)
def test_decision(stamps, current, expected):
    assert stamps.decide(current, has_majority=True) is expected
    assert stamps.decide(current, has_majority=False) is (
        KeyAction.POSTPONE if expected is KeyAction.UPLOAD else expected
    )


def test_members_are_told_of_a_write_that_only_the_cloud_remembers():
    stamps = KeyStamps(tombstone=0, pending=20, stored=20, horizon=25)
    assert stamps.may_cluster_be_newer
    assert [stamps.is_unknown_to_members(current) for current in (None, 10, 20)] == [False, True, False]
