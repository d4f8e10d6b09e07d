"""Tests for the mDNS query schedule."""

from __future__ import annotations

import random
from itertools import pairwise

from edgecache.common.discovery.questions import PAUSE_MAX_S, Questions

DAY_S = 86_400


def asked(questions: Questions, seconds: range) -> list[int]:
    return [second for second in seconds if questions.are_due(second)]


def test_queries_back_off_but_never_stop() -> None:
    questions = Questions(random.Random(1))
    questions.begin(0.0)
    times = asked(questions, range(DAY_S))
    pauses = [later - earlier for earlier, later in pairwise([0, *times])]
    assert 30 <= pauses[0] <= 61
    growing = [pause for pause in pauses if pause < PAUSE_MAX_S]
    assert all(later > 1.9 * earlier for earlier, later in pairwise(growing))
    assert set(pauses[len(growing) :]) == {PAUSE_MAX_S}
    assert len(times) < 32


def test_network_change_resets_backoff() -> None:
    questions = Questions(random.Random(1))
    questions.begin(0.0)
    asked(questions, range(DAY_S))
    questions.begin(DAY_S)
    assert DAY_S + 30 <= asked(questions, range(DAY_S, 2 * DAY_S))[0] <= DAY_S + 61
