"""The benchmarks' checks fail if a contender computes something else, or uses more cores."""

from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.support import checks

FEATURES, OTHER = np.random.default_rng(0).standard_normal((2, 5, 64), np.float32)


@pytest.mark.parametrize("wrong", [OTHER, FEATURES[:1], np.zeros_like(FEATURES)])
def test_only_the_expected_features_pass(wrong):
    checks.check_features(FEATURES.round(1), FEATURES)
    with pytest.raises(AssertionError):
        checks.check_features(wrong, FEATURES)


def test_second_core_is_noticed(monkeypatch):
    cores_per_second = []
    clock = SimpleNamespace(perf_counter=lambda: len(cores_per_second), process_time=lambda: sum(cores_per_second))
    monkeypatch.setattr(checks, "time", clock)

    def on_cores(count):
        return lambda pixels: cores_per_second.append(count) or pixels

    times_ms, _ = checks.run_in_turns({"ours": on_cores(1)}, [FEATURES, OTHER])
    assert times_ms == {"ours": [1000, 1000]}
    with pytest.raises(AssertionError, match=r"theirs used 2\.00 cores"):
        checks.run_in_turns({"ours": on_cores(1), "theirs": on_cores(2)}, [FEATURES])
