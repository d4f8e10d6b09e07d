"""The history of rollouts passes on real nodes, and fails on nodes that break the rule in either direction."""

from collections import Counter

import pytest
from edgecache.node.validity.versions.resolver import EncoderResolver
from edgecache.node.validity.versions.weight_history import WeightHistory
from edgecache.simulations.checkers.consistency.rollouts import check_rollouts
from edgecache.simulations.world import InvariantViolation

SEEDS = range(4)


def test_requests_get_the_weights_of_their_device():
    events = Counter()
    for seed in SEEDS:
        events.update(check_rollouts(seed))
    assert events.keys() == {
        "check of weights",
        "invalidation of weights",
        "rollback",
        "request refused during a rollout",
    }


@pytest.mark.parametrize(
    ("owner", "method", "problem"),
    [
        (EncoderResolver, "find_unloaded", "training"),
        (WeightHistory, "find_last_load", "although its weights are known"),
    ],
)
@pytest.mark.soak
def test_broken_rule_is_reported(monkeypatch, owner, method, problem):
    monkeypatch.setattr(owner, method, lambda *arguments: None)
    with pytest.raises(InvariantViolation, match=problem):
        list(map(check_rollouts, SEEDS))
