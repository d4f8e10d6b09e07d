"""Each node has the right entries after a burst, and the checker notices if it does not."""

import pytest
from edgecache.simulations.checkers.consistency.bursts import check_burst

from tests.seeds import soaked
from tests.simulations.mutants import BUGS, hunt


@pytest.mark.parametrize("seed", [pytest.param(2, marks=pytest.mark.smoke), *soaked([1, 3, 25])])
def test_every_node_has_its_replicas_after_a_burst(seed):
    assert check_burst(seed)["check after a burst"] > 1000


def test_planted_bugs_replace_attributes_that_exist():
    assert [bug for bug, (_, owner, name, _) in BUGS.items() if not hasattr(owner, name)] == []


def test_planted_bug_is_caught():
    assert "caught by burst" in hunt([2], "listing-ends-after-one-page")[1]
