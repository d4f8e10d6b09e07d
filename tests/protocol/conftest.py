"""Fixtures that run payload tests with and without the C extension."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from edgecache.protocol import native


@pytest.fixture(scope="module", params=["in C", "by numpy"])
def either_way(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run each test once with the C extension, if it is built, and once without."""
    if request.param == "in C" and not native.is_built:
        pytest.skip("the C extension is not built or is disabled")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "is_built", request.param == "in C")
        yield
