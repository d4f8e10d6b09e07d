"""Every checker injects the faults that the table gives it, on a network that uses compression and deltas."""

from collections import Counter

import pytest
from edgecache.protocol import delta, frames
from edgecache.simulations.checkers import soak
from edgecache.simulations.checkers.consistency import checker as history
from edgecache.simulations.checkers.consistency.fault_table import FAULT_TABLE, Checker, Target, faults_for
from edgecache.simulations.checkers.promises import checker as promises

from tests.seeds import soaked

SLOW_LINK_SEED = 22


def run(checker, faults, *, has_cloud=False):
    """Run a checker briefly. These seeds have three devices, with disks and large memory tiers."""
    if checker is Checker.SOAK:
        return soak.soak(45 if has_cloud else 63, 0.1 if faults else 0.5, faults)
    if checker is Checker.HISTORY:
        return history.check_history(3 if has_cloud else 18, 1 if faults else 4, faults)
    return promises.check_promises(3, 1, faults)


def cases():
    for checker in Checker:
        for fault in faults_for(checker):
            is_quick = checker is Checker.SOAK and fault == "one-way cut"
            yield pytest.param(checker, fault, marks=() if is_quick else pytest.mark.soak)


@pytest.mark.parametrize(("checker", "fault"), list(cases()))
def test_checker_injects_each_of_its_faults(checker, fault):
    events = run(checker, [fault], has_cloud=FAULT_TABLE[fault].target is Target.BUCKET)
    assert events[fault] > 0


@pytest.mark.parametrize(
    ("checker", "module"), [(Checker.SOAK, soak), (Checker.HISTORY, history), (Checker.PROMISES, promises)]
)
def test_checker_omits_only_the_faults_that_have_a_reason(checker, module):
    for fault, row in FAULT_TABLE.items():
        assert (fault in module.FAULTS) != bool(row.exclusions.get(checker)), fault


@pytest.mark.parametrize("checker", [Checker.PROMISES, *soaked([Checker.SOAK, Checker.HISTORY])])
def test_checker_runs_compression_and_deltas(monkeypatch, checker):
    calls = Counter()

    def count_calls(module, name):
        function = getattr(module, name)

        def counted(*arguments):
            calls[name] += 1
            return function(*arguments)

        monkeypatch.setattr(module, name, counted)

    count_calls(frames, "decompress")
    count_calls(delta, "apply_delta")
    if checker is Checker.PROMISES:
        promises.check_promises(0, 1, [])  # One round has only a few deltas, and none with some seeds.
    else:
        run(checker, [])
    if checker is Checker.HISTORY:
        history.check_history(SLOW_LINK_SEED, 2, [])  # Without faults, ordinary Wi-Fi is rarely worth compressing for.
    assert calls.keys() == {"decompress", "apply_delta"}
