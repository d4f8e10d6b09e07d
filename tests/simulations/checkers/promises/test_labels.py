import pytest
from edgecache.node.search.label_comparer import LabelComparer
from edgecache.node.search.label_store import LabelStore
from edgecache.simulations.checkers.promises.labels import FAULTS, check_fault
from edgecache.simulations.world import InvariantViolation


@pytest.mark.parametrize("fault", FAULTS)
def test_labels_survive(fault):
    events = check_fault(fault, 1)
    assert events["label"] > 10
    assert events["check of an image's labels"] >= 24


@pytest.mark.parametrize("seed", [104, 134])
def test_record_that_starts_afresh_while_its_predecessor_is_out_of_reach_removes_nothing(seed):
    assert check_fault("a freeze", seed)["label"]


@pytest.mark.soak
def test_checker_notices_records_that_are_not_merged(monkeypatch):
    monkeypatch.setattr(LabelStore, "needs_merge", lambda *arguments: False)
    with pytest.raises(InvariantViolation, match=r"after a partition, n. (lacks|shows)"):
        check_fault("a partition", 1)


@pytest.mark.soak
def test_checker_notices_first_records_that_are_not_compared(monkeypatch):
    monkeypatch.setattr(LabelComparer, "poll", lambda self: False)
    with pytest.raises(InvariantViolation, match="lacks the label"):
        check_fault("first labels in a partition", 1)
