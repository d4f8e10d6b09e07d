"""Divides the repetitions of a randomized test between `make test-all` and `make soak`."""

import pytest
from hypothesis import settings


def soaked(seeds):
    """Return parameters that run only in `make soak`. Every such test keeps a seed in `make test-all`."""
    return [pytest.param(seed, marks=pytest.mark.soak) for seed in seeds]


def examples(count):
    """Return the number of Hypothesis examples to try now, for a test that tries `count` in `make soak`."""
    return count * settings().max_examples // settings.get_profile("soak").max_examples
