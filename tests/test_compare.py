"""How `make compare` judges the counts of two releases."""

import pytest

from benchmarks.compare import accepted, releases
from benchmarks.compare.counts import RULES, UNFINISHED, WRONG, find_worse, kind_of
from benchmarks.compare.jobs import JOBS
from benchmarks.compare.run import compare

BASE = {WRONG: 0, "encodes": 100, "hits: memory": 500, "hits: disk": 500, "MB written: camera": 0, "CPU seconds": 1}
SLOWER = BASE | {"encodes": 200}
CRASHED = {UNFINISHED: 1}


@pytest.mark.parametrize(
    ("change", "worse"),
    [
        ({"encodes": 101, "CPU seconds": 50}, set()),
        ({"hits: memory": 1000, "hits: disk": 0}, set()),
        ({"hits: memory": 0, "hits: disk": 1000}, {"hits: memory"}),
        ({"hits: disk": 0, "hits: peer": 500}, {"hits: disk"}),
        ({"MB written: camera": 21.8}, {"MB written: camera"}),
        ({"health issues: disk": 1}, {"health issues: disk"}),
    ],
)
def test_count_is_worse_only_beyond_its_noise(change, worse):
    assert find_worse(BASE, BASE | change) == worse


@pytest.mark.parametrize(
    ("runs", "regressions"),
    [
        ([BASE], set()),
        ([SLOWER, BASE], set()),
        ([SLOWER, SLOWER], {"encodes"}),
        ([BASE | {WRONG: 1}, BASE], {WRONG}),
        ([CRASHED, BASE], set()),
        ([CRASHED, SLOWER], {"encodes"}),
        ([SLOWER, CRASHED], {"encodes"}),
        ([CRASHED, CRASHED], {UNFINISHED}),
    ],
)
def test_regression_must_repeat_unless_it_is_a_wrong_result(runs, regressions):
    remaining = iter(runs)
    assert compare(lambda: (BASE, next(remaining)), {}).regressions == regressions


def test_job_that_neither_side_finishes_does_not_pass():
    assert compare(lambda: (CRASHED, CRASHED), {}).regressions == {UNFINISHED}


def test_reason_accepts_only_its_own_count():
    comparison = compare(lambda: (BASE, SLOWER | {WRONG: 1}), {"encodes": "it is worth it"})
    assert comparison.regressions == {WRONG}
    assert any(row.endswith("200  accepted: it is worth it") for row in comparison.format_rows())


def test_accepted_counts_exist_and_belong_to_the_last_release():
    assert accepted.RELEASE == releases.LAST_RELEASE, "Empty REASONS in benchmarks/compare/accepted.py."
    for (job, name), reason in accepted.REASONS.items():
        assert (job in JOBS, kind_of(name) in RULES, bool(reason)) == (True, True, True)


def test_unknown_release_is_named():
    with pytest.raises(ValueError, match="'no-such-release' is not in the git history"):
        releases.find_commit("no-such-release")
