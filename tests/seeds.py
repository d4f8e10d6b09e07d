"""Splits the seeds of a randomized test between `make test` and `make soak`."""

import pytest


def soaked(seeds):
    """Return parameters that run only in `make soak`. Every such test keeps at least one seed in `make test`."""
    return [pytest.param(seed, marks=pytest.mark.soak) for seed in seeds]
