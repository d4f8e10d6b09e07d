"""Fixtures that run payload tests with and without the C extension."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from edgecache.protocol import native


@pytest.fixture(scope="module", params=["in C", "by numpy"])
def either_way(request: pytest.FixtureRequest) -> Iterator[None]:
    """Each test once with the part in C, if it was built, and once without."""
    if request.param == "in C" and not native.is_built:
        pytest.skip("the part in C was not built here, or is left out")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "is_built", request.param == "in C")
        yield
