"""Which reads a node refuses after the edit of a cached function."""

from edgecache.node.validity.versions.edited_functions import EDITS_MAX, EditedFunctions
from edgecache.node.validity.versions.registry import Revision
from edgecache.protocol.keys import EncoderIdentity

ENCODER = EncoderIdentity.declared("function:embed", "1+image")


def test_only_cached_itself_may_read_until_the_next_clear():
    edits = EditedFunctions(Revision())
    edits.add(ENCODER, 5)
    assert [edits.may_refuse(ENCODER, version) for version in (None, "1", "1+image")] == [True, True, False]
    assert str(edits.find_refusal(ENCODER, 5)).endswith("edgecache clear --encoder function:embed --version 1")
    assert edits.find_refusal(ENCODER, 6) is None
    assert not edits.may_refuse(ENCODER, None)


def test_repeated_report_changes_nothing():
    edits = EditedFunctions(revision := Revision())
    for _ in range(2):
        edits.add(ENCODER, 0)
    for _ in range(2):
        edits.discard(ENCODER)
    assert revision.changes == 2


def test_oldest_edit_is_forgotten_beyond_the_bound():
    edits = EditedFunctions(Revision())
    encoders = [EncoderIdentity.declared("function:embed", f"{number}+image") for number in range(EDITS_MAX + 1)]
    for encoder in encoders:
        edits.add(encoder, 0)
    assert [edits.may_refuse(each, None) for each in encoders] == [False] + [True] * EDITS_MAX
