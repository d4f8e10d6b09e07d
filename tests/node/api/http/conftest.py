"""Every test that uses `serve` runs twice: with one connection for all requests, and with one for each."""

from __future__ import annotations

import pytest


@pytest.fixture(params=[False, True], ids=["one connection", "each alone"])
def is_each_alone(request: pytest.FixtureRequest) -> bool:
    """Whether each request uses a new connection, which ensures that it reaches the fast path."""
    return bool(request.param)
