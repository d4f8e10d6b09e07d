from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.cli.support.fit_check import FitCheck
from edgecache.simulations.checkers.consistency.numbered import numbered_key

ROOMY = {"state": "alive", "recent_evictions": 0, "uptime_s": 100}


@pytest.mark.parametrize(
    ("other", "is_blamed"),
    [
        (ROOMY, False),
        ({"state": "left", "recent_evictions": None, "uptime_s": None}, False),
        (ROOMY | {"recent_evictions": 3}, True),
        ({"state": "dead", "recent_evictions": None, "uptime_s": None}, True),
        ({"state": "alive", "uptime_s": 100}, True),  # A node of 0.13.0 has answered.
    ],
)
async def test_disk_is_blamed_for_a_missing_image_only_if_a_member_may_have_evicted(other, is_blamed):
    check = FitCheck()
    check.record(numbered_key(0), 1)
    cache = Mock(held=AsyncMock(return_value=None), fleet=AsyncMock(return_value={"members": [ROOMY, other]}))
    assert ("do not fit" in await check.describe_evictions(cache)) == is_blamed
