"""How `make compare` judges the counts of two releases."""

import pytest

from benchmarks.compare import accepted, releases, run
from benchmarks.compare.counts import (
    MEMORY,
    RULES,
    SLOW,
    UNFINISHED,
    WRONG,
    Accepted,
    find_too_small,
    find_worse,
    kind_of,
)
from benchmarks.compare.jobs import JOBS
from benchmarks.compare.run import compare, compare_all, explain_skip

BASE = {WRONG: 0, "encodes": 100, "hits: memory": 500, "hits: disk": 500, "MB written: camera": 0, "CPU seconds": 1}
BASE |= {f"{MEMORY}: camera": 87}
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
        ({f"{MEMORY}: camera": 91, SLOW: 1}, set()),
        ({f"{MEMORY}: camera": 161, SLOW: 8}, {f"{MEMORY}: camera", SLOW}),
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
    comparison = compare(lambda: (BASE, SLOWER | {WRONG: 1}), {"encodes": Accepted(100, "it is worth it")})
    assert comparison.regressions == {WRONG}
    assert any(row.endswith("200  accepted up to 100 worse: it is worth it") for row in comparison.format_rows())


@pytest.mark.parametrize(("ceiling", "regressions"), [(100, set()), (99, {"encodes", "hits: disk"})])
def test_difference_is_accepted_only_up_to_its_ceiling(ceiling, regressions):
    reasons = dict.fromkeys(["encodes", "hits: disk"], Accepted(ceiling, "it is worth it"))
    assert compare(lambda: (BASE, SLOWER | {"hits: disk": 400}), reasons).regressions == regressions


@pytest.mark.parametrize("base", [BASE | {WRONG: 1}, BASE | {WRONG: 5}, CRASHED])
def test_nothing_excuses_a_wrong_result(base):
    assert WRONG in compare(lambda: (base, BASE | {WRONG: 1}), {WRONG: Accepted(10, "it is rare")}).regressions


def test_wrong_result_of_the_base_alone_passes():
    assert compare(lambda: (BASE | {WRONG: 1}, BASE), {}).regressions == set()


def test_main_count_is_too_small_if_noise_would_hide_a_quarter_of_it():
    counts = BASE | {"hits: memory": 50, "hits: disk": 1, "MB written: server": 14}
    main_counts = "encodes", "hits", "MB written", "MB sent"
    assert find_too_small(counts, counts, main_counts) == {"hits: memory", "MB written: camera", "MB sent"}


def test_job_is_skipped_only_without_its_feature_or_its_privileges(monkeypatch):
    monkeypatch.setattr(run, "can_limit_links", lambda: False)
    assert explain_skip(JOBS["rollout"], "0.8.0") == "it needs a feature of 0.9.0, which 0.8.0 lacks"
    assert [job for job in JOBS if explain_skip(JOBS[job], "0.10.0")] == ["weak-link"]


def test_job_that_measures_waiting_starts_after_the_others_have_ended():
    ended = []

    def compare_job(job):
        earlier = set(ended)
        ended.append(job)
        return earlier

    assert dict(compare_all(["weak-link", "camera", "folder"], compare_job))["weak-link"] == {"camera", "folder"}


def test_accepted_counts_exist_and_belong_to_the_last_release():
    assert accepted.RELEASE == releases.LAST_RELEASE, "Empty REASONS in benchmarks/compare/accepted.py."
    for (job, name), difference in accepted.REASONS.items():
        assert (job in JOBS, kind_of(name) in RULES, bool(difference.reason)) == (True, True, True)


def test_unknown_release_is_named():
    with pytest.raises(ValueError, match="'no-such-release' is not in the git history"):
        releases.find_commit("no-such-release")
