import pytest
from edgecache.node.writes.fills import FillGate
from edgecache.node.writes.local_writer import LocalWriter
from edgecache.simulations.checkers.promises.restores import check_restore
from edgecache.simulations.world import InvariantViolation


@pytest.mark.parametrize("seed", [1, 2, 5])
def test_encode_that_overlaps_an_import_does_not_replace_the_put(seed):
    assert check_restore(seed)["check of an imported put"] > 100


@pytest.mark.parametrize(
    ("owner", "method", "seed", "problem"),
    [(FillGate, "may_be_put", 2, "an upload got"), (LocalWriter, "drop_fills", 1, "a get on")],
)
@pytest.mark.soak
def test_checker_notices_a_model_that_overrules_a_put(monkeypatch, owner, method, seed, problem):
    monkeypatch.setattr(owner, method, lambda *arguments: 0)
    with pytest.raises(InvariantViolation, match=problem):
        check_restore(seed)
